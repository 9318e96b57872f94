//! restic's commands over repositories in memory. The host driver's own code decides what to ask of it.

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
    sync::{Mutex, PoisonError},
    time::UNIX_EPOCH,
};

use serde_json::json;
use weft_agent_host::testing::FakeRestic;

use crate::{host::MORNING, trace::Trace};

#[derive(Debug, Default)]
pub(crate) struct Repositories(Mutex<BTreeMap<String, Vec<Snapshot>>>);

#[derive(Debug)]
struct Snapshot {
    id: String,
    time: String,
    hostname: String,
    tags: Vec<String>,
    tree: Tree,
}

/// The contents of a directory, parents first.
#[derive(Debug, Default)]
pub(crate) struct Tree(BTreeMap<PathBuf, Entry>);

#[derive(Debug)]
enum Entry {
    Directory,
    File(Vec<u8>),
    Link(PathBuf),
}

impl Tree {
    pub(crate) fn read(root: &Path) -> io::Result<Self> {
        let (mut tree, mut open) = (Self::default(), vec![PathBuf::new()]);
        while let Some(dir) = open.pop() {
            for entry in fs::read_dir(root.join(&dir))? {
                let entry = entry?;
                let (path, kind) = (dir.join(entry.file_name()), entry.file_type()?);
                let content = if kind.is_dir() {
                    open.push(path.clone());
                    Entry::Directory
                } else if kind.is_symlink() {
                    Entry::Link(fs::read_link(entry.path())?)
                } else {
                    Entry::File(fs::read(entry.path())?)
                };
                tree.0.insert(path, content);
            }
        }
        Ok(tree)
    }

    pub(crate) fn write(&self, root: &Path) -> io::Result<()> {
        fs::create_dir_all(root)?;
        self.0.iter().try_for_each(|(path, entry)| match entry {
            Entry::Directory => fs::create_dir_all(root.join(path)),
            Entry::File(bytes) => fs::write(root.join(path), bytes),
            Entry::Link(target) => std::os::unix::fs::symlink(target, root.join(path)),
        })
    }

    pub(crate) fn files(&self) -> impl Iterator<Item = (&PathBuf, &[u8])> {
        self.0.iter().filter_map(|(path, entry)| match entry {
            Entry::File(bytes) => Some((path, &bytes[..])),
            Entry::Directory | Entry::Link(_) => None,
        })
    }
}

/// The time of day as restic writes it. A run begins at 08:00 and is shorter than a day.
fn timestamp() -> String {
    let s = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs() - MORNING / 1_000;
    format!(
        "2027-01-15T{:02}:{:02}:{:02}Z",
        8 + s / 3_600,
        s / 60 % 60,
        s % 60
    )
}

impl FakeRestic for Repositories {
    fn run(&self, repository: &str, dir: &Path, args: &[&str]) -> io::Result<String> {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        match args {
            ["restore", "--help"] => return Ok("--sparse".to_owned()),
            ["init"] if all.contains_key(repository) => {
                return Err(io::Error::other("it exists already"));
            }
            ["init"] => _ = all.insert(repository.to_owned(), Vec::new()),
            _ => {}
        }
        let missing = |what| io::Error::other(format!("restic {}: no such {what}", args[0]));
        let snapshots = all
            .get_mut(repository)
            .ok_or_else(|| missing("repository"))?;
        let named = snapshots
            .iter()
            .position(|it| args.contains(&it.id.as_str()))
            .ok_or_else(|| missing("snapshot"));
        let values = |option| {
            args.iter()
                .filter_map(move |it| Some(it.strip_prefix(option)?.to_owned()))
        };
        Ok(match args[0] {
            "init" | "check" => String::new(),
            "cat" => {
                json!({ "id": format!("{:016x}", Trace::sum(repository.as_bytes())) }).to_string()
            }
            "snapshots" => {
                let listed = snapshots.iter().map(|it| json!({ "id": it.id, "time": it.time, "hostname": it.hostname, "tags": it.tags }));
                json!(Vec::from_iter(listed)).to_string()
            }
            "backup" => {
                let id = format!(
                    "{:016x}",
                    Trace::sum(format!("{repository} {args:?}").as_bytes())
                );
                snapshots.push(Snapshot {
                    id: id.clone(),
                    time: timestamp(),
                    hostname: values("--host=").collect(),
                    tags: values("--tag=").collect(),
                    tree: Tree::read(dir)?,
                });
                json!({ "snapshot_id": id }).to_string()
            }
            "tag" => {
                snapshots[named?].tags.push(args[2].to_owned());
                String::new()
            }
            "forget" => {
                snapshots.retain(|it| !args.contains(&it.id.as_str()));
                String::new()
            }
            "dump" => {
                let wanted = Path::new(args[args.len() - 1].trim_start_matches('/'));
                let (_, bytes) = snapshots[named?]
                    .tree
                    .files()
                    .find(|it| it.0 == wanted)
                    .ok_or_else(|| missing("file"))?;
                String::from_utf8_lossy(bytes).into_owned()
            }
            "restore" => {
                snapshots[named?].tree.write(&dir.join(args[4]))?;
                String::new()
            }
            _ => return Err(missing("command")),
        })
    }
}
