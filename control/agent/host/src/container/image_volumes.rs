//! An image's `VOLUME`s at which the goal file has no volume.
//!
//! Each gets a directory that outlasts the restarts of its container, as under Docker, and is removed with the instance.
//! With `keepImageVolumes` those that hold data lie in a volume of the slot instead, by the hashes of their paths.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use control_model::{assignment::Run, text::listed};
use weft_image::Image;

use super::rootfs::ImageView;
use crate::{
    linux::removal::remove_all,
    storage::{
        mounts::Bind,
        volumes::{Owner, Seed},
    },
};

const MAX_VOLUMES: usize = 32;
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

/// The declared paths that no volume or file of the goal file covers.
fn uncovered<'a>(declared: &'a [String], run: &'a Run) -> impl Iterator<Item = PathBuf> + 'a {
    let paths = declared.iter().take(MAX_VOLUMES);
    paths.map(|it| Path::new("/").join(it)).filter(move |path| {
        let volumes = run.runtime.volumes.iter().map(|it| &it.mount_path);
        let files = run.runtime.files.iter().map(|it| &it.path);
        let secrets = run.runtime.secrets.iter().flat_map(|it| &it.path);
        let mut mounts = volumes.chain(files).chain(secrets);
        !mounts.any(|mount| path.starts_with(mount))
    })
}

fn is_scratch(path: &Path) -> bool {
    SCRATCH_DIRS.iter().any(|dir| path.starts_with(dir))
}

/// The warning for an instance whose image keeps data outside its volumes.
pub(crate) fn warning(declared: &[String], run: &Run) -> Option<String> {
    let paths: Vec<_> = uncovered(declared, run)
        .filter(|path| !is_scratch(path) && !run.keeps_image_volumes)
        .map(|path| path.to_string_lossy().into_owned())
        .collect();
    (!paths.is_empty()).then(|| {
        format!(
            "an update, a move or a reboot loses its data in {}: add a volume there, with emptyDir if that is intended",
            listed(paths.iter().map(String::as_str))
        )
    })
}

/// Creates the missing directories in `private` or in `lasting`, each as a copy of the image's.
pub(crate) fn prepare(
    (image, view): (&Image, &ImageView),
    run: &Run,
    user: Owner,
    (private, lasting): (&Path, impl Fn() -> io::Result<PathBuf>),
) -> io::Result<Vec<Bind>> {
    let paths = uncovered(&image.config.volumes, run);
    let mut paths: Vec<_> = paths.filter_map(|path| view.resolve(&path)).collect();
    paths.sort();
    // A volume holds those below it.
    paths.dedup_by(|path, parent| path.starts_with(&*parent));
    let mut binds = Vec::new();
    for (number, to) in paths.into_iter().enumerate() {
        let dir = view.dir(&to)?;
        if dir.is_none() && view.exists(&to)? {
            continue;
        }
        // Another digest may declare other paths.
        let mut from = private.join(format!("{}.{number}", image.resolved.digest));
        if run.keeps_image_volumes && !is_scratch(&to) {
            let digest = weft_image::archive::digest(to.as_os_str().as_encoded_bytes())?;
            let kept = lasting()?.join(digest.trim_start_matches("sha256:"));
            match (kept.is_dir(), from.is_dir()) {
                (true, _) => {}
                // The instance has run without the setting.
                (false, true) => fs::rename(&from, &kept)?,
                (false, false) => Seed::new(dir, user).create(&kept)?,
            }
            from = kept;
        } else if !from.is_dir() {
            // It needs no sync, because a reboot removes it.
            let new = from.with_added_extension("new");
            remove_all(&new)?;
            Seed::new(dir, user).copy_to(&new)?;
            fs::rename(new, &from)?;
        }
        binds.push(Bind {
            from,
            to,
            ..Bind::default()
        });
    }
    Ok(binds)
}

#[cfg(test)]
mod tests {

    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn only_data_outside_the_volumes_gives_a_warning() {
        let mut run = Run::default();
        let declared = ["/tmp", "/var/lib/db/data/"].map(str::to_owned);
        for (mount_path, is_lost) in [
            ("/var/lib/db/data", false),
            ("/var/lib/db", false),
            ("/var/lib/db/data/log", true),
            ("/var/lib/d", true),
        ] {
            let volumes = json!([{"name": "data", "mount_path": mount_path}]);
            run.runtime.volumes = from_value(volumes).unwrap();
            let found = warning(&declared, &run).map(|it| it.contains("in /var/lib/db/data/:"));
            assert_eq!(found, is_lost.then_some(true), "{mount_path}");
        }
    }
}
