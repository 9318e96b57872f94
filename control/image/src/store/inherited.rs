//! Directories that a layer has files in but does not list. They take owner and mode from the layers below, as in containerd.

use std::{
    collections::BTreeSet,
    fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use serde::{Deserialize, Serialize};

use crate::layer::LayerInfo;

/// A directory whose owner and mode a container's writable layer must restore.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InheritedDir {
    /// Relative to the root.
    pub path: PathBuf,
    pub mode: u32,
    pub owner: (u32, u32),
}

/// `layers` has each layer with its files, topmost first.
pub(super) fn of<'a>(
    layers: impl Iterator<Item = (&'a LayerInfo, PathBuf)> + Clone,
) -> Vec<InheritedDir> {
    let listed = |path: &Path| {
        let mut listing = layers
            .clone()
            .filter(|(info, _)| !info.unlisted.contains(path));
        let metadata = listing.find_map(|(_, files)| fs::symlink_metadata(files.join(path)).ok());
        let metadata = metadata.filter(fs::Metadata::is_dir);
        let (mode, owner) =
            metadata.map_or(UNLISTED, |it| (it.mode() & 0o7777, (it.uid(), it.gid())));
        InheritedDir {
            path: path.to_owned(),
            mode,
            owner,
        }
    };
    let unlisted = layers.clone().flat_map(|(info, _)| &info.unlisted);
    let wrong = unlisted.filter(|path| {
        let dir = listed(path);
        (dir.mode, dir.owner) != UNLISTED
    });
    let paths: BTreeSet<&Path> = wrong
        .flat_map(|it| it.ancestors())
        .filter(|it| *it != Path::new(""))
        .collect();
    paths.into_iter().map(listed).collect()
}

/// The mode and owner that unpacking gives a directory which the layer does not list.
const UNLISTED: (u32, (u32, u32)) = (0o755, (0, 0));
