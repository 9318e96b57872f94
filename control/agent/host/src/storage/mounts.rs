//! Mounts a goal file's volumes and files into an instance.
//!
//! ```text
//!  volume with hostPath   the host's directory, file or socket
//!  volume with emptyDir   among the instance's private directories, and removed with them
//!  any other volume       the slot's own directory (volumes.rs)
//!  file                   in memory, below /run, until it is bound to its path
//! ```
//!
//! Missing mount points are created on the host, as systemd does.

use std::{
    fmt, fs, io,
    os::unix::fs::{FileTypeExt, PermissionsExt},
    path::{Path, PathBuf},
};

use control_model::{assignment::Run, goal::runtime::NO_COPY_FILE, name::InstanceId};
use nix::mount::{MsFlags, mount};
use serde::{Deserialize, Serialize};

use super::{
    account::Account,
    private_dirs::MountSource,
    volumes::{Covered, Owner, VolumeStore},
};
use crate::error::{SpawnError, with_path};

/// The staging directory for files, in the instance's private `/run`.
const STAGING_DIR: &str = "/run/.weft-files";

/// A bind mount.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Bind {
    pub(crate) from: PathBuf,
    pub(crate) to: PathBuf,
    pub(crate) read_only: bool,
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
/// finds the directory at a mount path.
pub(crate) fn volumes(
    store: &VolumeStore,
    (id, run): (&InstanceId, &Run),
    user: Option<Owner>,
    private: &Path,
    covered: impl Fn(&Path) -> io::Result<Covered>,
) -> Result<Vec<Bind>, SpawnError> {
    store.claim(id, run)?;
    store.check_disks(id, run)?;
    let mut binds = Vec::new();
    for volume in &run.runtime.volumes {
        let to = PathBuf::from(&volume.mount_path);
        let from = match &volume.host_path {
            Some(path) if fs::metadata(path).is_ok_and(|it| is_device(it.file_type())) => {
                return Err(SpawnError::Permanent(format!(
                    "volumes[{}].hostPath: {path:?} is a device: name it under devices",
                    volume.name
                )));
            }
            Some(path) if Path::new(path).exists() => PathBuf::from(path),
            Some(path) => {
                return Err(SpawnError::Permanent(format!(
                    "volumes[{}].hostPath: {path:?} does not exist on this machine: make it \
                     there, or leave hostPath out",
                    volume.name
                )));
            }
            None => {
                let dir = match volume.empty_dir {
                    true => empty_dir(private.join(format!("volume.{}", volume.name))),
                    false => covered(&to).and_then(|mut covered| {
                        if let Covered::Image(seed) = &mut covered {
                            let marker = to.join(NO_COPY_FILE);
                            seed.is_hidden = run
                                .runtime
                                .files
                                .iter()
                                .any(|it| Path::new(&it.path) == marker);
                        }
                        store.prepare((id, &volume.name), &covered, user)
                    }),
                };
                dir.map_err(|error| {
                    SpawnError::Transient(format!("volumes[{}]: {error}", volume.name))
                })?
            }
        };
        binds.push(Bind {
            from,
            to,
            read_only: volume.read_only,
        });
    }
    // Mount parents before their children.
    binds.sort_by(|a, b| a.to.cmp(&b.to));
    Ok(binds)
}

pub(crate) fn is_device(kind: fs::FileType) -> bool {
    kind.is_char_device() || kind.is_block_device()
}

/// Creates an `emptyDir`, which any user may write to, as on Kubernetes.
fn empty_dir(dir: PathBuf) -> io::Result<PathBuf> {
    if !dir.is_dir() {
        fs::create_dir(&dir).map_err(with_path("make", &dir))?;
        fs::set_permissions(&dir, fs::Permissions::from_mode(0o777))?;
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

    /// Mounts them in the caller's private mount namespace.
    pub(crate) fn mount(&self) -> io::Result<()> {
        for (source, bind) in &self.0 {
            source.create_and_bind(&bind.to)?;
            if bind.read_only {
                read_only(&bind.to)?;
            }
        }
        Ok(())
    }
}

/// Makes what is mounted at `path` read-only for the calling process.
pub(crate) fn read_only(path: &Path) -> io::Result<()> {
    let flags = MsFlags::MS_REMOUNT | MsFlags::MS_BIND | MsFlags::MS_RDONLY;
    let done = mount(None::<&str>, path, None::<&str>, flags, None::<&str>);
    done.map_err(|error| with_path("protect", path)(error.into()))
}

/// Writes the files and bind-mounts each at its path.
pub(crate) fn write(files: &[MountedFile], account: Option<&Account>) -> io::Result<()> {
    if files.is_empty() {
        return Ok(());
    }
    let dir = Path::new(STAGING_DIR);
    fs::create_dir(dir)?;
    fs::set_permissions(dir, fs::Permissions::from_mode(0o700))?;
    for (number, file) in files.iter().enumerate() {
        let staged = dir.join(number.to_string());
        file.write(&staged, account)?;
        MountSource::new(&staged)?.create_and_bind(Path::new(&file.path))?;
    }
    // The bind mounts keep the files alive.
    fs::remove_dir_all(dir)
}
