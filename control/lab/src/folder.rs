//! A lab's folder and manifest: all of its state, and enough to take it down.
//!
//! ```text
//!  /run/weft-lab/ID/manifest.json     written before anything else is made
//!                  /log/NAME.log      what the processes say
//!                  /ca  /credentials/NAME  /config  /agent/NAME  /node/NAME  /worker/NAME
//!                  /bpf               a bpffs of the lab's own
//!                  /host.netns        the host's network namespace
//!                  /gateway.json      the addresses on the host's loopback
//!  /var/lib/weft-lab/ID/images  /lead/NAME  /agent/NAME/state  /worker/NAME/state
//! ```

use std::{
    collections::BTreeSet,
    fmt, fs,
    hash::{BuildHasher, Hasher, RandomState},
    io::ErrorKind,
    path::{Path, PathBuf},
    time::Duration,
};

use serde::{Deserialize, Serialize};
use weft_atomic_file::{AtomicFile, Fsync, Mode};

use crate::{
    error::LabError,
    process_id::{self, NetnsId, ProcessId},
    spec::Spec,
};

/// The time for which a folder without a manifest may belong to a lab that is starting.
const MANIFEST_TIMEOUT: Duration = Duration::from_secs(60);
/// The parent directory of all labs.
pub(crate) const LABS: &str = "/run/weft-lab";
/// The parent directory of the labs' data, because `/run` is usually small and `noexec`.
pub(crate) const DATA: &str = "/var/lib/weft-lab";
/// The file in a lab's folder on which the host's network namespace is mounted.
pub(crate) const HOST_NETNS: &str = "host.netns";
pub(crate) const MANIFEST: &str = "manifest.json";
const ID_LENGTH: usize = 4;
/// An ID draws from these in turn. Without vowels it spells no word.
const ID_ALPHABETS: [&[u8]; 2] = [b"bcdfghjkmnpqrstvwxz", b"bcdfghjkmnpqrstvwxz23456789"];

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Manifest {
    pub(crate) spec: Spec,
    /// The process whose exit marks the lab dead; `None` for a detached lab.
    pub(crate) owner: Option<ProcessId>,
    /// The directory of Weft's binaries.
    pub(crate) binaries: PathBuf,
    /// The started programs, recorded for restarts.
    pub(crate) programs: Vec<Program>,
    #[serde(default)]
    pub(crate) cuts: Vec<Cut>,
    /// The network namespace in which the lab was made; `None` if the lab is isolated from it.
    #[serde(default)]
    pub(crate) host: Option<NetnsId>,
}

/// Dropped traffic between two sites, or between one and all others.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Cut {
    pub(crate) sites: BTreeSet<String>,
    pub(crate) traffic: Traffic,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Traffic {
    All,
    Udp,
}

impl fmt::Display for Cut {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let traffic = match self.traffic {
            Traffic::All => "all traffic",
            Traffic::Udp => "UDP",
        };
        let mut sites = self.sites.iter().map(String::as_str);
        let [a, b] = [(); 2].map(|()| sites.next().unwrap_or("all other sites"));
        write!(f, "{traffic} between {a} and {b}")
    }
}

/// A program of the lab, running or not.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Program {
    /// The machine it runs on; the program's name too.
    pub(crate) machine: String,
    /// The binary's name or absolute path, and its arguments.
    pub(crate) command: Vec<String>,
}

/// A lab by its ID.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Lab {
    pub(crate) id: String,
    pub(crate) dir: PathBuf,
    pub(crate) data: PathBuf,
}

impl Lab {
    /// Makes a folder with a new ID and writes its manifest.
    pub(crate) fn create(manifest: &Manifest) -> Result<Self, LabError> {
        fs::create_dir_all(LABS).map_err(LabError::file(LABS))?;
        loop {
            let lab = Self::of(&random_id());
            match fs::create_dir(&lab.dir) {
                Ok(()) => {
                    lab.write(manifest)?;
                    return Ok(lab);
                }
                Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
                Err(error) => return Err(LabError::file(&lab.dir)(error)),
            }
        }
    }

    fn of(id: &str) -> Self {
        Self {
            id: id.to_owned(),
            dir: Path::new(LABS).join(id),
            data: Path::new(DATA).join(id),
        }
    }

    /// Every lab that has a folder, by ID. After a reboot that is only the one for data.
    pub(crate) fn all() -> Result<Vec<Self>, LabError> {
        let mut ids = BTreeSet::new();
        for parent in [LABS, DATA] {
            match fs::read_dir(parent) {
                Ok(entries) => ids.extend(
                    entries
                        .flatten()
                        .flat_map(|it| it.file_name().into_string()),
                ),
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                Err(error) => return Err(LabError::file(parent)(error)),
            }
        }
        // A disk that is mounted there has other folders too, which must never be removed.
        ids.retain(|id| is_id(id));
        Ok(ids.iter().map(|id| Self::of(id)).collect())
    }

    /// The lab of this ID, or the only one that is not dead.
    pub(crate) fn find(id: Option<&str>) -> Result<Self, LabError> {
        let labs = Self::all()?;
        if let Some(id) = id {
            return labs
                .into_iter()
                .find(|lab| lab.id == id)
                .ok_or_else(|| LabError::NoLab { id: id.to_owned() });
        }
        let mut live: Vec<Self> = labs.into_iter().filter(|lab| !lab.is_dead()).collect();
        if live.len() == 1 {
            return Ok(live.remove(0));
        }
        Err(LabError::WhichLab {
            count: live.len(),
            ids: ids(&live),
        })
    }

    /// A lab is dead if its owner is gone, or it never got a manifest. An unreadable one may be another version's.
    pub(crate) fn is_dead(&self) -> bool {
        match self.manifest() {
            Ok(manifest) => manifest
                .owner
                .is_some_and(|owner| !process_id::lives(owner)),
            Err(_) if self.path(MANIFEST).exists() => false,
            Err(_) => {
                let changed = fs::metadata(&self.dir).and_then(|it| it.modified());
                !changed.is_ok_and(|it| it.elapsed().unwrap_or_default() < MANIFEST_TIMEOUT)
            }
        }
    }

    pub(crate) fn manifest(&self) -> Result<Manifest, LabError> {
        let path = self.path(MANIFEST);
        let text = fs::read(&path).map_err(LabError::file(&path))?;
        serde_json::from_slice(&text).map_err(|source| LabError::Manifest { path, source })
    }

    pub(crate) fn write(&self, manifest: &Manifest) -> Result<(), LabError> {
        self.replace(MANIFEST, manifest)
    }

    /// Replaces a JSON file atomically. All users can read it, whatever the umask.
    pub(crate) fn replace(&self, name: &str, content: &impl Serialize) -> Result<(), LabError> {
        let path = self.path(name);
        let text = serde_json::to_vec_pretty(content).map_err(|source| LabError::Manifest {
            path: path.clone(),
            source,
        })?;
        let file = AtomicFile::new(&path, Fsync::Nothing).mode(Mode::Exact(0o644));
        file.write(&text).map_err(LabError::file(&path))
    }

    /// Changes the manifest under a lock, and writes it if `change` succeeds.
    pub(crate) fn update<T>(
        &self,
        change: impl FnOnce(&mut Manifest) -> Result<T, LabError>,
    ) -> Result<T, LabError> {
        let _lock = fs::File::open(&self.dir)
            .and_then(|folder| folder.lock().map(|()| folder))
            .map_err(LabError::file(&self.dir))?;
        let mut manifest = self.manifest()?;
        let result = change(&mut manifest)?;
        self.write(&manifest).map(|()| result)
    }

    /// A path inside the folder.
    pub(crate) fn path(&self, inside: impl AsRef<Path>) -> PathBuf {
        self.dir.join(inside)
    }

    /// A folder inside, made if it is not there.
    pub(crate) fn folder(&self, inside: impl AsRef<Path>) -> Result<PathBuf, LabError> {
        let path = self.path(inside);
        fs::create_dir_all(&path).map_err(LabError::file(&path))?;
        Ok(path)
    }

    /// A folder in the lab's data directory on the disk, made if it is not there.
    pub(crate) fn data_folder(&self, inside: impl AsRef<Path>) -> Result<PathBuf, LabError> {
        self.folder(self.data.join(inside))
    }

    /// The image store of all nodes. It is missing if each agent and worker keeps its own.
    pub(crate) fn images(&self) -> PathBuf {
        self.data.join("images")
    }

    /// The run directories of the lab's agents and workers.
    pub(crate) fn run_dirs(&self) -> Vec<PathBuf> {
        let entries = |kind| {
            fs::read_dir(self.path(kind))
                .into_iter()
                .flatten()
                .flatten()
        };
        let owners = entries("agent").chain(entries("worker"));
        let mut dirs: Vec<_> = owners.map(|it| it.path().join("run")).collect();
        dirs.sort();
        dirs
    }

    /// The namespace of a machine or of an attached pod.
    pub(crate) fn netns(&self, machine: &str) -> String {
        format!("{}{machine}", self.prefix())
    }

    /// The name prefix of the lab's namespaces.
    pub(crate) fn prefix(&self) -> String {
        format!("weft-{}-", self.id)
    }
}

/// Formats lab IDs for messages.
pub(crate) fn ids(labs: &[Lab]) -> String {
    let ids: Vec<_> = labs.iter().map(|lab| lab.id.as_str()).collect();
    ids.join(", ")
}

/// The error for an ambiguous choice of lab.
pub(crate) fn ambiguous(labs: &[Lab]) -> LabError {
    LabError::WhichLab {
        count: labs.len(),
        ids: ids(labs),
    }
}

/// Four letters and digits that start with a letter.
fn random_id() -> String {
    let mut random = RandomState::new().build_hasher().finish();
    let mut id = String::new();
    for alphabet in ID_ALPHABETS.into_iter().cycle().take(ID_LENGTH) {
        let length = alphabet.len() as u64;
        id.push(char::from(
            alphabet[usize::try_from(random % length).unwrap_or(0)],
        ));
        random /= length;
    }
    id
}

fn is_id(name: &str) -> bool {
    let mut letters = name.bytes().zip(ID_ALPHABETS.into_iter().cycle());
    name.len() == ID_LENGTH && letters.all(|(letter, alphabet)| alphabet.contains(&letter))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_foreign_folder_is_not_taken_for_a_lab() {
        assert!((0..100).all(|_| is_id(&random_id())));
        assert!(
            !["data", "home", "2025", "lost+found"]
                .into_iter()
                .any(is_id)
        );
    }

    #[test]
    fn a_lab_that_is_starting_or_of_another_version_is_not_dead() {
        let root = tempfile::tempdir().unwrap();
        let lab = Lab {
            dir: root.path().join("a1b2"),
            ..Lab::of("a1b2")
        };
        let age = || fs::File::open(&lab.dir)?.set_modified(std::time::UNIX_EPOCH);
        assert!(lab.is_dead(), "after a reboot");
        fs::create_dir(&lab.dir).unwrap();
        assert!(!lab.is_dead());
        age().unwrap();
        assert!(lab.is_dead());
        fs::write(lab.path(MANIFEST), "{}").unwrap();
        age().unwrap();
        assert!(!lab.is_dead());
    }

    #[test]
    fn an_id_is_four_lower_case_letters_and_digits_and_begins_with_a_letter() {
        for _ in 0..1000 {
            let id = random_id();
            assert_eq!(id.len(), 4, "{id}");
            assert!(
                id.starts_with(|first: char| first.is_ascii_lowercase()),
                "{id}"
            );
            assert!(
                id.bytes()
                    .all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit())
            );
        }
    }
}
