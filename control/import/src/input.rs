//! The inputs of a conversion: files, options, and the facts of the mesh and the host.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::{Path, PathBuf},
    rc::Rc,
};

use control_model::{
    goal::{Service, Tier},
    name::{AppName, Name},
};

/// A file to convert.
#[derive(Clone)]
pub struct Input {
    /// Its name in notes.
    pub name: String,
    /// The absolute folder against which its relative paths are resolved.
    pub folder: PathBuf,
    pub text: String,
    /// The tier of its workloads, for Kubernetes objects.
    pub tier: Option<Tier>,
}

#[derive(Clone, Debug, Default)]
pub struct Options {
    /// Replaces the application's name.
    pub name: Option<Name>,
    /// Replaces its namespace.
    pub namespace: Option<Name>,
    /// The absolute path of the file or folder after which an application without a name is called.
    pub path: Option<PathBuf>,
    /// Refuses every field that is changed or dropped.
    pub strict: bool,
    /// Accepts the losses that stop an application or leave data behind.
    pub allow_losses: bool,
    /// The power of the whole infrastructure, of which CODECO's energy limit is a percentage.
    pub total_watts: Option<u32>,
    pub uploads: Uploads,
    /// Builds also the images that a registry may have.
    pub build: bool,
    /// The folder whose `.env` has chosen the Compose files, and sets variables before the project's does.
    pub env_folder: Option<PathBuf>,
    pub deployed: Deployed,
}

/// The facts of a mesh that a conversion for it depends on. The default is a mesh of this version without the application.
#[derive(Clone, Debug, Default)]
pub struct Deployed {
    /// True if the application has its [former name](crate::Identity::former).
    pub has_former_name: bool,
    /// True if it, or the volumes that it has left, are from before projects were recorded, and so ignore a volume's `name`.
    pub lacks_project: bool,
    /// True if only its volumes are left.
    pub is_deleted: bool,
    /// True if its volumes are on several hosts, so that its services cannot begin to share a file.
    pub is_spread: bool,
    /// The paths of the `files` and secrets in its goal.
    pub texts: BTreeSet<String>,
    /// The claims in its goal, and those of its volumes.
    pub claims: BTreeSet<Name>,
    /// The project that the leads have recorded for it.
    pub project: Option<String>,
    /// The claims of the namespace's other projects, each after its project's name, and with its application.
    pub foreign_claims: Vec<(String, Name, AppName)>,
    /// Its services that run.
    pub running: BTreeMap<Name, Service>,
    /// The number of its volumes without a claim, by service and name. They outlast the application.
    pub own_volumes: BTreeMap<(Name, String), u32>,
    /// Its services whose volumes are on several hosts or on Kubernetes, so that no job can share one with them.
    pub scattered: BTreeSet<Name>,
    /// True if its namespace may not publish ports.
    pub is_closed: bool,
    /// True if another application publishes TCP port 80.
    pub is_http_taken: bool,
}

/// The use of uploads for a Compose project's folders and images. The goal then has paths, which the caller must pack.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Uploads {
    #[default]
    Never,
    /// Only for what the text of a goal cannot hold.
    Needed,
    /// Also for every writable folder. Text files stay in the goal, since Kubernetes takes no uploads.
    Folders,
    /// Also for every writable file.
    Writable,
    /// For all but secrets.
    Always,
}

/// The machine on which a Compose file is read.
pub trait Host {
    fn variable(&self, name: &str) -> Option<String>;

    /// Reads a folder, or at most `limit` bytes of a file.
    fn read(&self, path: &Path, limit: usize) -> io::Result<Entry>;
}

pub enum Entry {
    File {
        bytes: Vec<u8>,
        is_executable: bool,
        /// True if only its owner may read it.
        is_private: bool,
    },
    /// The names in it, in any order.
    Folder(Vec<String>),
}

#[derive(Default)]
pub(crate) struct File {
    pub(crate) name: String,
    pub(crate) folder: PathBuf,
}

#[derive(Clone, Default)]
pub(crate) struct Origin {
    pub(crate) file: Rc<File>,
    pub(crate) line: u64,
    pub(crate) path: Rc<str>,
}

impl Origin {
    pub(crate) fn of(input: &Input) -> Self {
        let file = File {
            name: input.name.clone(),
            folder: input.folder.clone(),
        };
        Self {
            file: Rc::new(file),
            ..Self::default()
        }
    }

    pub(crate) fn at(&self, line: u64) -> Self {
        Self {
            line,
            ..self.clone()
        }
    }
}
