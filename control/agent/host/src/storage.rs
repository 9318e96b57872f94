//! An instance's volumes and files, and the user who owns them.

pub(crate) mod account;
pub(crate) mod mounts;
pub(crate) mod private_dirs;
pub(crate) mod secrets;
pub(crate) mod volumes;
pub(crate) mod writable;
