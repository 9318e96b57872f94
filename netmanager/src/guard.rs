//! Keeps packets of the mesh from leaving by a default route before the daemon runs.
//!
//! Guards are routes and rules, so they survive the daemon but not a reboot. The guarded prefixes are saved on disk.
//! The daemon restores the guards first thing; `weft-netmanager guard` does so earlier in boot and needs neither
//! programs nor a network. A node that never had a table has nothing to guard.

use ipnet::IpNet;

use crate::{
    links::{Links, LinksError},
    store::{Store, StoreError},
};

/// The prefixes of the mesh that are guarded here.
const FILE: &str = "guards.json";

#[derive(Debug, thiserror::Error)]
pub enum GuardError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Links(#[from] LinksError),
}

/// Loads the guarded prefixes.
///
/// # Errors
/// When the file cannot be read.
pub fn kept(store: &Store) -> Result<Vec<IpNet>, StoreError> {
    Ok(store.load(FILE)?.unwrap_or_default())
}

/// Saves the guarded prefixes.
///
/// # Errors
/// When the disk refuses.
pub fn keep(store: &Store, prefixes: &[IpNet]) -> Result<(), StoreError> {
    store.save(FILE, &prefixes)
}

/// Restores the saved guards.
///
/// # Errors
/// When the file cannot be read, or the kernel refuses.
pub async fn raise(store: &Store, links: &Links) -> Result<(), GuardError> {
    let prefixes = kept(store)?;
    if !prefixes.is_empty() {
        links.ensure_guards(&prefixes).await?;
        tracing::info!(
            ?prefixes,
            "restored the routes (type unreachable) that keep mesh traffic off the default route"
        );
    }
    Ok(())
}
