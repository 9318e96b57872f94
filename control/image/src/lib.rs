//! Pulls, loads and stores container images.
//!
//! ```text
//!  Request --> Store::acquire --stored--------------------------> Image: lower directories and configuration
//!                    \--> Pull (a child process) --> registry --/
//!  archive --> Store::load --> Store
//! ```
//!
//! Registries, archives and layers are foreign input. Each digest is verified, and an image is either complete or
//! absent. This crate mounts and runs nothing.
#![forbid(unsafe_code)]

pub mod archive;
mod digest;
mod disk;
mod error;
mod layer;
mod load;
mod manifest;
mod pull;
mod reference;
mod request;
mod settings;
mod store;
mod upload;

pub use self::{
    disk::format_size,
    error::{Error, ErrorKind},
    manifest::{Config, host_architecture},
    pull::{Pull, PullJob, PullStatus, serve_pull},
    request::{PullSecret, Request, docker_config, login_config, logins_for},
    settings::Settings,
    store::{Image, InheritedDir, Listed, Prune, Removed, Store},
    upload::{Upload, UploadKind},
};
