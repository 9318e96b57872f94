//! Wire types of the leads' doors, and what their doors and the agents' have in common.
//!
//! - [`http`]: what users and tools say to any lead;
//! - [`watch`]: how they are told what changes;
//! - [`rollout`]: how far what they want is;
//! - [`stream`]: what an agent and the leads say to each other;
//! - [`call`]: what somebody has to do with one instance, as it happens;
//! - [`join`]: how a cluster joins, and how its agent's certificate is renewed;
//! - [`places`], [`rates`]: how many of something each caller has at once, and how often it may ask;
//! - [`begun`]: who knocks and says nothing is let go.
//!
//! A change here changes what N and N-1 must both read: the golden files under `tests/snapshots` show it.
#![forbid(unsafe_code)]

pub mod begun;
pub mod call;
pub mod declared;
pub mod http;
pub mod join;
pub mod line;
pub mod places;
pub mod rates;
pub mod rollout;
pub mod stream;
pub mod watch;
