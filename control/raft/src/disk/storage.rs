//! The interface to the place of a lead's database.

use std::{fmt, io, path::Path};

use redb::{Builder, Database};

use super::{DiskError, space::Space};
use crate::type_config::Boxed;

/// Holds the database and runs its blocking work. `Display` shows its location.
pub trait Storage: fmt::Debug + fmt::Display + Send + Sync {
    /// Opens the database, creating it if it is missing.
    ///
    /// # Errors
    /// The database cannot be created, or is corrupt.
    fn open(&self, builder: &Builder) -> Result<Database, DiskError>;

    /// Runs work that blocks on the disk.
    fn run(&self, work: Box<dyn FnOnce() + Send>) -> Boxed<'static, ()>;

    /// The directory for files beside the database, if there is one.
    fn folder(&self) -> Option<&Path> {
        None
    }

    /// Free and total space. Unlimited by default.
    ///
    /// # Errors
    /// The file system cannot be queried.
    fn space(&self) -> io::Result<Space> {
        Ok(Space {
            free: u64::MAX,
            total: u64::MAX,
        })
    }
}

/// The database's file name.
pub const FILE: &str = "lead.redb";
