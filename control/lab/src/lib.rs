//! The lab: a whole mesh on one machine.
//!
//! ```text
//!   cloud-1  cloud-2  agent-cloud  lead-a        fog-1 ... lead-b          edge-1 ... lead-c
//!      `--------`--- router-cloud ---'             router-fog                router-edge
//!                        `---------------- wan -------'-------------------------'
//! ```
//!
//! Each name is a network namespace. The lab makes the machines, the links between them, NATs and the WAN's delays;
//! everything that runs in them is the product's own binary doing its job. Labs run beside each other: each
//! has an ID, and whatever the lab makes carries it (the namespaces `weft-ID-...`, which hold all its processes, and
//! everything else below the lab's folders), so that one is taken down by its ID alone, also when whoever made it was
//! killed.
#![forbid(unsafe_code)]

mod access;
mod attach;
mod command;
mod down;
mod enter;
mod error;
mod faults;
mod firewall;
mod folder;
mod gateway;
mod hello;
mod http;
mod interrupt;
mod ip;
mod machines;
mod mesh;
mod mock;
mod process;
mod process_id;
mod scenario;
mod spec;
mod status;
mod tool;
mod topology;
mod ui;
mod up;
mod wan;

pub use access::{HostAccess, image_data_dir};
pub use command::LabCommand;
pub use error::LabError;
pub use ui::inside_wan;
pub use wan::{DEVICE as WAN, forward_between};
