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
    fmt,
    fs::{self, DirBuilder},
    io,
    os::unix::fs::{DirBuilderExt, FileTypeExt, PermissionsExt, chown},
    path::{Path, PathBuf},
};

use control_model::{
    assignment::Run,
    goal::runtime::{NO_COPY_FILE, Tmpfs, Volume, holds_devices},
    name::InstanceId,
};
use nix::mount::{MsFlags, mount};
use serde::{Deserialize, Serialize};

use super::{
    account::Account,
    private_dirs::MountSource,
    volumes::{Covered, Owner, VolumeStore},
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
/// finds the directory at a mount path. `folders` has the uploads that have arrived, by digest.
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
        if let Some(reason) = host_path_objection(volume, run) {
            return Err(SpawnError::Permanent(reason));
        }
        let upload = volume
            .upload
            .as_ref()
            .and_then(|it| folders.get_key_value(it));
        let from = match (&volume.host_path, upload) {
            (Some(path), _) => create_host_path(Path::new(path), user),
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
                }
                store.prepare((id, run, &volume.name), &covered, user, upload)
            }),
        };
        let from = from
            .map_err(|error| SpawnError::Transient(format!("volumes[{}]: {error}", volume.name)))?;
        binds.push(Bind {
            tmpfs: volume.memory.map(|it| tmpfs_options(it, covered(&to).ok())),
            from,
            to,
            read_only: volume.read_only,
            sub_path: volume.sub_path.as_ref().map(PathBuf::from),
            hides_devices: volume
                .host_path
                .as_deref()
                .is_some_and(|it| !holds_devices(it)),
        });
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

/// The reason why this machine cannot give an instance a `hostPath`.
pub(crate) fn host_path_objection(volume: &Volume, run: &Run) -> Option<String> {
    let path = volume.host_path.as_ref()?;
    let problem = match fs::canonicalize(path).and_then(|it| Ok((fs::metadata(&it)?, it))) {
        Ok((it, _)) if is_device(it.file_type()) => "is a device: name it under devices",
        Ok((it, real))
            if it.is_dir() && holds_devices(&real.to_string_lossy()) && !holds_devices(path) =>
        {
            "leads into /dev: name it under devices"
        }
        Ok(_) => return None,
        Err(_) if run.new_folders.contains(&volume.name) => return None,
        Err(_) => "does not exist on this machine: make it there, or leave hostPath out",
    };
    Some(format!(
        "volumes[{}].hostPath: {path:?} {problem}",
        volume.name
    ))
}

/// Creates a missing `hostPath` as Docker does, but for the service's user.
fn create_host_path(path: &Path, user: Option<Owner>) -> io::Result<PathBuf> {
    if !path.exists() {
        DirBuilder::new()
            .recursive(true)
            .mode(0o755)
            .create(path)
            .map_err(with_path("make", path))?;
        chown(path, user.map(|it| it.uid), user.map(|it| it.gid))?;
        tracing::info!(path = %path.display(), "created a missing hostPath");
    }
    Ok(path.to_owned())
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
        let sources = binds
            .iter()
            .map(|bind| Ok((MountSource::new(&bind.from)?, bind)));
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
