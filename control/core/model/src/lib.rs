//! The control plane's vocabulary: names, goal files, orders and reports. No I/O, clock or randomness.
//!
//! Leads store these types and call their methods while they replay the log, so a change in behaviour may need a
//! [`feature::Feature`].
#![forbid(unsafe_code)]

pub use self::assignment::mover;

pub mod assignment;
pub mod catalogue;
pub mod copy;
pub mod copy_order;
pub mod declared;
pub mod facts;
pub mod fake_cluster;
pub mod feature;
pub mod goal;
pub mod grant;
pub mod hash;
pub mod host;
pub mod image;
pub mod label;
pub mod line;
pub mod name;
pub mod paths;
pub mod placement;
pub mod publish;
pub mod report;
pub mod secret;
pub mod table;
pub mod text;
pub mod usage;
pub mod volume;
