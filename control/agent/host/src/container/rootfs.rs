//! A container's root file system: an overlay of the image's layers and a writable one.
//!
//! ```text
//!  DATA_DIR/pods/POD/layer/     emptied before each start unless it is kept, removed with the instance
//!      upper/, work/   the writable layer      empty/   a mount point, and the bottom layer of a view
//!      image           the digest of the image that the writable layer belongs to
//! ```

use std::{
    env,
    ffi::OsStr,
    fs::{self, File},
    io::{self, Read},
    os::unix::{ffi::OsStrExt, fs::PermissionsExt},
    path::{Path, PathBuf},
};

use rustix::{
    fs::{Mode, OFlags, ResolveFlags, openat2, readlinkat},
    io::Errno,
};
use weft_image::Image;

use crate::{
    error::with_path,
    instance::sandbox::unshare_privately,
    linux::{
        netns::on_thread,
        overlay::{fd_path, mount_layer, mount_overlay},
        removal::remove_all,
    },
};

/// The size limit of a file that is read from an image, such as `/etc/passwd`.
const MAX_FILE_BYTES: u64 = 4 << 20;
/// openat2(2) asks for a retry if anything on the host was mounted or renamed while it resolved `..`.
const OPEN_TRIES: usize = 32;
/// The kernel's limit of symbolic links in one path.
const MAX_LINKS: usize = 40;

/// Makes the writable layer for a start, and opens the image. With `keeps`, that of an earlier start of the image stays.
pub(crate) fn prepare_layer(image: &Image, layer: &Path, keeps: bool) -> io::Result<ImageView> {
    if keeps && has_layer(image, layer) {
        // The kernel marks a volatile layer as used. Its files are sound, because no layer outlasts a reboot.
        remove_all(&layer.join("work"))?;
        fs::create_dir(layer.join("work"))?;
        return ImageView::open(image, layer);
    }
    reset_layer(layer)?;
    let view = ImageView::open(image, layer)?;
    restore_dirs(image, &view, layer)?;
    fs::write(layer.join("image"), &image.resolved.digest)?;
    Ok(view)
}

/// True if `layer` is one of this image. One that an earlier version has made names no image.
pub(crate) fn has_layer(image: &Image, layer: &Path) -> bool {
    match fs::read_to_string(layer.join("image")) {
        Ok(digest) => digest == image.resolved.digest,
        Err(_) => layer.join("work/work").is_dir(),
    }
}

/// Replaces a writable layer by an empty one.
fn reset_layer(layer: &Path) -> io::Result<()> {
    remove_all(layer)?;
    // These directories hide any symbolic link by which an image would redirect the kernel's file systems.
    for name in [
        "empty",
        "work",
        "upper",
        "upper/dev",
        "upper/proc",
        "upper/sys",
    ] {
        let dir = layer.join(name);
        fs::create_dir_all(&dir).map_err(with_path("make", &dir))?;
        fs::set_permissions(&dir, fs::Permissions::from_mode(0o755))?;
    }
    Ok(())
}

/// Gives the directories that the image's upper layers do not list the owners and modes of the lower ones'.
fn restore_dirs(image: &Image, view: &ImageView, layer: &Path) -> io::Result<()> {
    for dir in &image.inherited {
        let (inside, path) = (
            Path::new("/").join(&dir.path),
            layer.join("upper").join(&dir.path),
        );
        if view.resolve(&inside).as_ref() == Some(&inside) && view.dir(&inside)?.is_some() {
            fs::create_dir_all(&path)?;
            std::os::unix::fs::chown(&path, Some(dir.owner.0), Some(dir.owner.1))?;
            fs::set_permissions(&path, fs::Permissions::from_mode(dir.mode))?;
        }
    }
    Ok(())
}

/// Mounts an image with its writable layer. The caller must have its own mount namespace.
pub(crate) fn mount_writable(image: &Image, layer: &Path, target: &Path) -> io::Result<()> {
    env::set_current_dir(&image.layer_dir).map_err(with_path("enter", &image.layer_dir))?;
    mount_layer(&image.lowerdir(), layer, target)
}

/// Checks that `dir`'s file system can hold a writable layer. Creates and removes `dir`.
pub(crate) fn check_overlay(dir: &Path) -> io::Result<()> {
    reset_layer(dir)?;
    let mounted = on_thread(|| {
        unshare_privately()?;
        env::set_current_dir(dir)?;
        mount_layer("empty", dir, &dir.join("empty"))
    });
    mounted.and(remove_all(dir))
}

/// A read-only view of an image's files. No path or symbolic link leads out of it.
#[derive(Debug)]
pub(crate) struct ImageView(File);

impl ImageView {
    /// Mounts the image in a mount namespace that ends at once; only the view keeps the mount alive.
    pub(crate) fn open(image: &Image, layer: &Path) -> io::Result<Self> {
        on_thread(|| {
            unshare_privately()?;
            env::set_current_dir(&image.layer_dir).map_err(with_path("enter", &image.layer_dir))?;
            let target = layer.join("empty");
            // An overlay without a writable layer needs two others.
            let empty = File::open(&target)?;
            let options = format!("lowerdir={}:{}", image.lowerdir(), fd_path(&empty));
            mount_overlay(&options, &target)?;
            File::open(&target).map(Self)
        })
    }

    /// Opens a directory; `None` if the image has none there.
    pub(crate) fn dir(&self, path: &Path) -> io::Result<Option<File>> {
        self.open_path(path, OFlags::DIRECTORY)
    }

    pub(crate) fn exists(&self, path: &Path) -> io::Result<bool> {
        Ok(self.open_path(path, OFlags::PATH)?.is_some())
    }

    /// A mount point without symbolic links; `None` if it is the root or leads through the kernel's file systems.
    pub(crate) fn resolve(&self, path: &Path) -> Option<PathBuf> {
        let reversed = |path: &Path| Vec::from_iter(path.iter().rev().map(OsStr::to_owned));
        let mut rest = reversed(path);
        let (mut resolved, mut links) = (PathBuf::new(), 0);
        while let Some(name) = rest.pop() {
            match name.as_bytes() {
                b"/" => resolved = PathBuf::new(),
                b"." => {}
                b".." => _ = resolved.pop(),
                b"dev" | b"proc" | b"sys" if resolved.as_os_str().is_empty() => return None,
                _ => match readlinkat(&self.0, resolved.join(&name), Vec::new()) {
                    Ok(_) if links == MAX_LINKS => return None,
                    Ok(target) => {
                        links += 1;
                        rest.extend(reversed(Path::new(OsStr::from_bytes(target.as_bytes()))));
                    }
                    Err(Errno::INVAL | Errno::NOENT) => resolved.push(name),
                    Err(_) => return None,
                },
            }
        }
        resolved.parent().map(|_| Path::new("/").join(&resolved))
    }

    /// Reads a text file; empty if the image has none there.
    pub(crate) fn read(&self, path: &Path) -> io::Result<String> {
        // Opening a named pipe would block.
        let Some(file) = self.open_path(path, OFlags::NONBLOCK)? else {
            return Ok(String::new());
        };
        let metadata = file.metadata()?;
        if !metadata.is_file() || metadata.len() > MAX_FILE_BYTES {
            let error = io::Error::other("it is not a regular file of at most 4 MiB");
            return Err(with_path("read the image's", path)(error));
        }
        let mut text = Vec::new();
        file.take(MAX_FILE_BYTES).read_to_end(&mut text)?;
        Ok(String::from_utf8_lossy(&text).into_owned())
    }

    fn open_path(&self, path: &Path, flags: OFlags) -> io::Result<Option<File>> {
        let flags = flags | OFlags::RDONLY | OFlags::CLOEXEC;
        let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
        let mut tries =
            (0..OPEN_TRIES).map(|_| openat2(&self.0, path, flags, Mode::empty(), resolve));
        let opened = tries.find(|opened| !matches!(opened, Err(Errno::AGAIN)));
        match opened.unwrap_or(Err(Errno::AGAIN)) {
            Ok(file) => Ok(Some(file.into())),
            Err(Errno::NOENT | Errno::NOTDIR) => Ok(None),
            Err(error) => Err(with_path("open the image's", path)(error.into())),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn a_mount_point_is_resolved_inside_the_image() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir(root.path().join("var")).unwrap();
        for (link, target) in [
            ("var/run", "/run"),
            ("var/up", "../../../srv"),
            ("devices", "./dev"),
            ("loop", "loop"),
        ] {
            symlink(target, root.path().join(link)).unwrap();
        }
        let view = ImageView(File::open(root.path()).unwrap());
        for (path, want) in [
            ("/var/run/db/", Some("/run/db")),
            ("/var/up", Some("/srv")),
            ("/var/dev", Some("/var/dev")),
            ("/var/..", None),
            ("/devices", None),
            ("/sys/fs/cgroup", None),
            ("/loop", None),
        ] {
            let found = view.resolve(Path::new(path));
            assert_eq!(found, want.map(PathBuf::from), "{path}");
        }
    }
}
