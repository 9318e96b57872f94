//! Mounts a goal file's volumes and files into an instance.
//!
//! ```text
//!  volume with hostPath   the host's directory, file or socket
//!  volume with emptyDir   among the instance's private directories, and removed with them
//!  the same in memory     a tmpfs, which ends with the container
//!  any other volume       the slot's own directory (volumes.rs)
//!  file                   in memory, below /run, until it is bound to its path
//! ```
//!
//! Missing mount points are created on the host, as systemd does.

use std::{
    collections::BTreeMap,
    fmt, fs, io,
    os::unix::fs::{FileTypeExt, PermissionsExt},
    path::{Path, PathBuf},
};

use control_model::{
    assignment::Run,
    goal::runtime::{NO_COPY_FILE, Tmpfs, Volume, holds_devices},
    name::InstanceId,
};
use nix::mount::{MsFlags, mount};
use rustix::{
    fs::{Access, AtFlags, Gid, Mode, Uid, access, chownat, mkdirat},
    io::Errno,
};
use serde::{Deserialize, Serialize};

use super::{
    account::Account,
    private_dirs::{MountSource, open_exact},
    volumes::{Covered, NO_ROOM, Owner, VolumeStore},
    writable::WritableDirs,
};
use crate::{
    error::{SpawnError, with_path},
    linux::read_only::protect_tree,
};

/// The staging directory for files, in the instance's private `/run`.
const STAGING_DIR: &str = "/run/.weft-files";

/// The files of uploads, by digest.
pub(crate) type Folders = BTreeMap<String, PathBuf>;

/// A bind mount.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Bind {
    pub(crate) from: PathBuf,
    pub(crate) to: PathBuf,
    pub(crate) read_only: bool,
    /// The part of `from` that a container gets.
    pub(crate) sub_path: Option<PathBuf>,
    /// True if a container cannot open the device nodes in it.
    pub(crate) hides_devices: bool,
    /// The mount options of a tmpfs that a container gets in place of `from`.
    pub(crate) tmpfs: Option<String>,
    /// True if `from` has been resolved, so that a symbolic link in it is an instance's work.
    pub(crate) is_resolved: bool,
    /// For a check: the directory for an overlay that keeps its changes from `from`.
    pub(crate) scratch: Option<PathBuf>,
    /// For a check: the folder whose files a start would bring into `from`.
    pub(crate) upload: Option<PathBuf>,
}

impl Bind {
    /// Opens the source, in the caller's private mount namespace.
    pub(crate) fn open(&self) -> io::Result<MountSource> {
        let mut source = match self.is_resolved {
            true => MountSource::exact(&self.from)?,
            false => MountSource::new(&self.from)?,
        };
        if let Some(scratch) = &self.scratch {
            source = source.overlay(self.upload.as_deref(), scratch)?;
        }
        match &self.sub_path {
            Some(part) => source.beneath(part),
            None => Ok(source),
        }
    }
}

/// A file to mount into an instance.
#[derive(Serialize, Deserialize)]
pub(crate) struct MountedFile {
    pub(crate) path: String,
    pub(crate) content: Vec<u8>,
    pub(crate) mode: u32,
}

impl MountedFile {
    /// Writes its content to `path`, for `account` if there is one.
    pub(crate) fn write(&self, path: &Path, account: Option<&Account>) -> io::Result<()> {
        fs::write(path, &self.content)?;
        if let Some(account) = account {
            account.chown(path)?;
        }
        fs::set_permissions(path, fs::Permissions::from_mode(self.mode))
    }
}

impl fmt::Debug for MountedFile {
    /// Without the content, which may be secret.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({:o})", self.path, self.mode)
    }
}

/// Finds the volumes of an instance, and makes those that are its slot's. `user` is the goal file's, and `covered`
/// finds the directory at a mount path. `folders` has the uploads that have arrived, by digest. A check changes none.
pub(crate) fn volumes(
    store: &VolumeStore,
    (id, run): (&InstanceId, &Run),
    user: Option<Owner>,
    (private, folders): (&Path, &Folders),
    covered: impl Fn(&Path) -> io::Result<Covered>,
) -> Result<Vec<Bind>, SpawnError> {
    store.claim(id, run)?;
    store.check_disks(id, run)?;
    let mut binds = Vec::new();
    for volume in &run.runtime.volumes {
        let to = PathBuf::from(&volume.mount_path);
        let failed = |error: io::Error| {
            let reason = format!("volumes[{}]: {error}", volume.name);
            match error.kind() {
                NO_ROOM => SpawnError::Permanent(reason),
                _ => SpawnError::Transient(reason),
            }
        };
        let host_path = host_path(&store.writable, volume, run).map_err(SpawnError::Permanent)?;
        let upload = volume
            .upload
            .as_ref()
            .and_then(|it| folders.get_key_value(it));
        let mut is_copy_of_image = false;
        let from = match (host_path, upload) {
            (Some(path), _) if run.is_check() => Ok(path),
            (Some(path), _) => create_host_path(&path, user).map(|()| path),
            (None, Some((_, folder))) if volume.empty_dir => Ok(folder.clone()),
            (None, None) if volume.empty_dir => empty_dir(private, volume),
            (None, _) => covered(&to).and_then(|mut covered| {
                if let Covered::Image(seed) = &mut covered {
                    let marker = to.join(NO_COPY_FILE);
                    seed.is_hidden = run
                        .runtime
                        .files
                        .iter()
                        .any(|it| Path::new(&it.path) == marker);
                    if volume.upload.is_some() || volume.sub_path.is_some() {
                        seed.dir = upload
                            .map(|(_, folder)| fs::File::open(folder))
                            .transpose()?;
                    }
                    is_copy_of_image = seed.dir.is_some() && upload.is_none() && !seed.is_hidden;
                }
                store.prepare((id, run, &volume.name), &covered, user, upload)
            }),
        };
        let mut bind = Bind {
            tmpfs: volume.memory.map(|it| tmpfs_options(it, covered(&to).ok())),
            from: from.map_err(failed)?,
            to,
            read_only: volume.read_only,
            sub_path: volume.sub_path.as_ref().map(PathBuf::from),
            hides_devices: volume
                .host_path
                .as_deref()
                .is_some_and(|it| !holds_devices(it)),
            is_resolved: volume.host_path.is_some(),
            ..Bind::default()
        };
        if !run.is_check() {
            store.note_writable((id, run), volume);
        } else if !volume.empty_dir {
            if !bind.from.exists() {
                // The check sees the image's own directory, or else an empty one.
                if is_copy_of_image {
                    continue;
                }
                (bind.from, bind.is_resolved) =
                    (empty_dir(private, volume).map_err(failed)?, false);
            }
            bind.upload = upload.map(|it| it.1.clone());
            let may_change = !volume.read_only || upload.is_some() || volume.sub_path.is_some();
            bind.scratch = may_change.then(|| private.join(format!("check.{}", volume.name)));
        }
        binds.push(bind);
    }
    // Mount parents before their children.
    binds.sort_by(|a, b| a.to.cmp(&b.to));
    Ok(binds)
}

/// As under Docker, a tmpfs has the mode of the directory that it covers, unless that would lock the container's user out.
fn tmpfs_options(tmpfs: Tmpfs, covered: Option<Covered>) -> String {
    let Tmpfs {
        size,
        mode,
        uid,
        gid,
    } = tmpfs;
    let inherited = match covered {
        Some(Covered::Image(seed)) if seed.user.uid == uid => {
            seed.dir.and_then(|it| it.metadata().ok())
        }
        _ => None,
    };
    let mode = mode.or(inherited.map(|it| it.permissions().mode() & 0o7777));
    let size = size
        .map(|it| format!(",size={}", it.get()))
        .unwrap_or_default();
    format!(
        "mode={:o},uid={uid},gid={gid}{size}",
        mode.unwrap_or(0o1777)
    )
}

/// A volume's `hostPath` without symbolic links, or the reason why this machine cannot give it to an instance.
pub(crate) fn host_path(
    writable: &WritableDirs,
    volume: &Volume,
    run: &Run,
) -> Result<Option<PathBuf>, String> {
    let Some(path) = &volume.host_path else {
        return Ok(None);
    };
    let refusal = |problem: &str| format!("volumes[{}].hostPath: {path:?} {problem}", volume.name);
    let real = writable.resolve(Path::new(path));
    let real = real.map_err(|error| refusal(&format!("cannot be used: {error}")))?;
    Err(refusal(match fs::metadata(&real) {
        Ok(it) if is_device(it.file_type()) => "is a device: name it under devices",
        Ok(it) if it.is_dir() && holds_devices(&real.to_string_lossy()) && !holds_devices(path) => {
            "leads into /dev: name it under devices"
        }
        Err(_) if !run.new_folders.contains(&volume.name) => {
            "does not exist on this machine: make it there, or leave hostPath out"
        }
        Err(_) if access(existing_part(&real), Access::WRITE_OK).is_err() => {
            "does not exist, and the directory above it is read-only: make it there"
        }
        _ => return Ok(Some(real)),
    }))
}

/// The longest beginning of `path` that exists.
pub(super) fn existing_part(path: &Path) -> &Path {
    path.ancestors().find(|it| it.exists()).unwrap_or(path)
}

/// Creates a missing `hostPath` as Docker does, but for the service's user. It follows no link.
fn create_host_path(path: &Path, user: Option<Owner>) -> io::Result<()> {
    let (Some(parent), Some(name), false) = (path.parent(), path.file_name(), path.exists()) else {
        return Ok(());
    };
    create_host_path(parent, None)?;
    let parent = open_exact(parent)?;
    match mkdirat(&parent, name, Mode::from_raw_mode(0o755)) {
        // Another instance has been faster.
        Ok(()) | Err(Errno::EXIST) => {}
        Err(error) => return Err(with_path("make", path)(error.into())),
    }
    let (uid, gid) = user
        .map(|it| (Uid::from_raw(it.uid), Gid::from_raw(it.gid)))
        .unzip();
    tracing::info!(path = %path.display(), "created a missing hostPath");
    Ok(chownat(&parent, name, uid, gid, AtFlags::SYMLINK_NOFOLLOW)?)
}

pub(crate) fn is_device(kind: fs::FileType) -> bool {
    kind.is_char_device() || kind.is_block_device()
}

/// Creates an `emptyDir`, which any user may write to, as on Kubernetes.
fn empty_dir(private: &Path, volume: &Volume) -> io::Result<PathBuf> {
    let dir = private.join(format!("volume.{}", volume.name));
    let mode = if volume.read_only { 0o755 } else { 0o777 };
    if !dir.is_dir() {
        fs::create_dir(&dir).map_err(with_path("make", &dir))?;
        fs::set_permissions(&dir, fs::Permissions::from_mode(mode))?;
    }
    Ok(dir)
}

/// Volumes opened before other mounts can hide them.
#[derive(Debug)]
pub(crate) struct Volumes<'a>(Vec<(MountSource, &'a Bind)>);

impl<'a> Volumes<'a> {
    pub(crate) fn open(binds: &'a [Bind]) -> io::Result<Self> {
        let sources = binds.iter().map(|bind| Ok((bind.open()?, bind)));
        sources.collect::<io::Result<_>>().map(Self)
    }

    /// Their mount points.
    pub(crate) fn paths(&self) -> Vec<&'a Path> {
        self.0.iter().map(|(_, bind)| &*bind.to).collect()
    }

    /// Mounts them in the caller's private mount namespace.
    pub(crate) fn mount(&self) -> io::Result<()> {
        for (source, bind) in &self.0 {
            source.bind_inside(&bind.to, &self.paths())?;
            if bind.read_only {
                protect_tree(&bind.to)?;
            }
        }
        Ok(())
    }
}

/// Makes the mount at `path` read-only for the calling process, but none below it.
pub(crate) fn read_only(path: &Path) -> io::Result<()> {
    let flags = MsFlags::MS_REMOUNT | MsFlags::MS_BIND | MsFlags::MS_RDONLY;
    let done = mount(None::<&str>, path, None::<&str>, flags, None::<&str>);
    done.map_err(|error| with_path("protect", path)(error.into()))
}

/// Writes the files and bind-mounts each at its path, which may lie in one of `volumes`.
pub(crate) fn write(
    files: &[MountedFile],
    account: Option<&Account>,
    volumes: &[&Path],
) -> io::Result<()> {
    if files.is_empty() {
        return Ok(());
    }
    let dir = Path::new(STAGING_DIR);
    fs::create_dir(dir)?;
    fs::set_permissions(dir, fs::Permissions::from_mode(0o700))?;
    for (number, file) in files.iter().enumerate() {
        let staged = dir.join(number.to_string());
        file.write(&staged, account)?;
        MountSource::new(&staged)?.bind_inside(Path::new(&file.path), volumes)?;
    }
    // The bind mounts keep the files alive.
    fs::remove_dir_all(dir)
}
