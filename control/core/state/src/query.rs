//! Questions that span parts of the Knowledge Base. Nothing here changes it.

pub mod backups;
pub mod copies;
pub mod data;
pub mod exports;
pub mod exposure;
pub mod fencing;
pub mod fleets;
mod grants;
pub mod joins;
pub mod namespaces;
pub mod nodes;
pub mod offline;
pub mod relearning;
pub mod reports;
mod secrets;
pub mod slots;
pub mod versions;
