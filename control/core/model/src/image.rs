//! The digest behind an image's tag.
//!
//! Leads reach no registry. The first node that resolves the tag of a version reports the result, and every later
//! instance of that version is ordered to run the same digest. A limited cluster's result binds others only once a second
//! cluster has it too.

use std::{collections::BTreeSet, path::Path};

use serde::{Deserialize, Serialize};

use crate::{goal::is_digest, name::is_architecture, text::listed};

/// Go, whose names the OCI uses, knows 15.
const MAX_ARCHITECTURES: usize = 32;

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ResolvedImage {
    /// `sha256:HEX` of the index, or of the manifest if the image has one platform.
    pub digest: String,
    /// The architectures of its Linux platforms, by their OCI names.
    pub architectures: BTreeSet<String>,
    /// True if it came from `weft image load`, so that no registry need know the digest.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_loaded: bool,
    /// True if it came from `weft image push`. The digest is then that of the archive, which the leads deliver.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_pushed: bool,
    /// True if the registry did not answer, and this is the image that the tag last had on the node.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_stale: bool,
}

impl ResolvedImage {
    /// Keeps only the digest, which then stands for the registry's image of any architecture.
    #[must_use]
    pub fn digest_only(&self) -> Self {
        Self {
            digest: self.digest.clone(),
            architectures: BTreeSet::new(),
            is_loaded: false,
            is_pushed: false,
            is_stale: false,
        }
    }

    /// True if the digest and the architectures have their forms, which also bounds them.
    #[must_use]
    pub fn is_well_formed(&self) -> bool {
        is_digest(&self.digest)
            && self.architectures.len() <= MAX_ARCHITECTURES
            && self.architectures.iter().all(|it| is_architecture(it))
    }
}

/// One spelling for the names by which Docker knows a tag: `docker.io/library/nginx` is `nginx:latest`.
#[must_use]
pub fn short_name(reference: &str) -> String {
    let name = reference.strip_prefix("docker.io/").unwrap_or(reference);
    let name = name.strip_prefix("library/").unwrap_or(name);
    match name.rsplit('/').next().is_some_and(|it| it.contains(':')) {
        true => name.to_owned(),
        false => format!("{name}:latest"),
    }
}

/// The image of one instance.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ImageStatus {
    /// Known once the manifest is, even if no platform fits the node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resolved: Option<ResolvedImage>,
    /// True while a pull advances or waits out a rate limit. That time does not count against the start.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_pulling: bool,
    /// True if it has written to a `VOLUME` or a kept writable layer that ends with it; `None` if it has neither.
    /// On Kubernetes each `VOLUME` counts as written. Agents before 0.6.0 only give the [`DATA_WARNING`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub has_data: Option<bool>,
}

/// Begins the warning for an instance whose image has a `VOLUME` outside its volumes.
pub const DATA_WARNING: &str = "an update, a move or a reboot loses its data in";
/// Images declare these for speed, for a read-only root or for systemd, not to keep data.
const SCRATCH_DIRS: [&str; 7] = [
    "/dev",
    "/run",
    "/sys",
    "/tmp",
    "/var/cache",
    "/var/run",
    "/var/tmp",
];

#[must_use]
pub fn is_scratch(path: &Path) -> bool {
    SCRATCH_DIRS.iter().any(|dir| path.starts_with(dir))
}

/// The warning for an instance with `VOLUME`s at these paths, unless all are scratch.
pub fn data_warning(paths: impl Iterator<Item = impl AsRef<Path>>) -> Option<String> {
    let paths = paths.filter(|it| !is_scratch(it.as_ref()));
    let paths = Vec::from_iter(paths.map(|it| it.as_ref().display().to_string()));
    (!paths.is_empty()).then(|| {
        format!(
            "{DATA_WARNING} {}: add a volume there, with emptyDir if that is intended",
            listed(paths.iter().map(String::as_str))
        )
    })
}

impl ImageStatus {
    #[must_use]
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }
}
