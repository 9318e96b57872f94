//! An image layer, made of the files of installed Debian packages.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result};
use tar::{Builder, EntryType, Header};
use weft_rig::command::{filter, output};

/// Parts of packages that slim images leave out. PostgreSQL's JIT would bring 130 MB of LLVM.
const LEFT_OUT: [&str; 6] = [
    "/share/doc",
    "/share/man",
    "/share/locale",
    "/share/info",
    "/bitcode",
    "llvmjit",
];
/// The folders that are links into `/usr`.
pub(super) const MERGED: [&str; 4] = ["bin", "sbin", "lib", "lib64"];

/// A compressed layer.
#[derive(Clone, Debug)]
pub(crate) struct Layer {
    pub(super) blob: Vec<u8>,
    /// `gzip` or `zstd`.
    pub(super) compression: &'static str,
    pub(super) diff_id: String,
}

#[derive(Debug)]
enum Entry {
    Directory { owner: u64 },
    File(Vec<u8>),
    Link(PathBuf),
}

/// The entries of a layer with their modes, by relative path.
#[derive(Debug, Default)]
pub(super) struct LayerBuilder(BTreeMap<PathBuf, (Entry, u32)>);

impl LayerBuilder {
    /// Adds what the packages have installed below `/usr`, and the libraries that their programs are linked with.
    pub(super) fn packages(mut self, packages: &[&str]) -> Result<Self> {
        let listed = output(Command::new("dpkg").arg("--listfiles").args(packages))?;
        let wanted = listed.lines().filter(|path| {
            in_usr(Path::new(path)).starts_with("usr")
                && !LEFT_OUT.iter().any(|part| path.contains(part))
        });
        let mut programs = Vec::new();
        for path in wanted.map(Path::new) {
            // The host's dpkg may be set to leave files out.
            let Ok(metadata) = path.symlink_metadata() else {
                continue;
            };
            let entry = if path.is_dir() {
                continue;
            } else if metadata.is_symlink() {
                Entry::Link(fs::read_link(path)?)
            } else {
                let content = fs::read(path)?;
                programs.extend(content.starts_with(b"\x7fELF").then_some(path));
                Entry::File(content)
            };
            let mode = metadata.permissions().mode() & 0o777;
            self.0.insert(in_usr(path), (entry, mode));
        }
        let linked = Command::new("ldd").args(programs).output()?.stdout;
        let linked = String::from_utf8_lossy(&linked);
        let lines = linked.lines().filter(|line| line.contains("(0x"));
        let words = lines.flat_map(str::split_whitespace);
        for library in BTreeSet::from_iter(words.filter(|word| word.starts_with('/'))) {
            let entry = (Entry::File(fs::read(library)?), 0o755);
            self.0.insert(in_usr(Path::new(library)), entry);
        }
        Ok(self)
    }

    pub(super) fn file(self, path: &str, mode: u32, content: &str) -> Self {
        self.with(path, Entry::File(content.into()), mode)
    }

    pub(super) fn directory(self, path: &str, mode: u32, owner: u64) -> Self {
        self.with(path, Entry::Directory { owner }, mode)
    }

    pub(super) fn link(self, path: &str, target: &str) -> Self {
        self.with(path, Entry::Link(target.into()), 0o777)
    }

    fn with(mut self, path: &str, entry: Entry, mode: u32) -> Self {
        self.0.insert(path.into(), (entry, mode));
        self
    }

    /// Packs it with the program `compression`.
    pub(super) fn pack(mut self, compression: &'static str) -> Result<Layer> {
        let parents = self.0.keys().flat_map(|path| path.ancestors().skip(1));
        let parents = parents.filter(|path| *path != Path::new(""));
        for parent in BTreeSet::from_iter(parents.map(Path::to_owned)) {
            let implied = (Entry::Directory { owner: 0 }, 0o755);
            self.0.entry(parent).or_insert(implied);
        }
        let mut archive = Builder::new(Vec::new());
        for (path, (entry, mode)) in &self.0 {
            let (kind, owner, content) = match entry {
                Entry::Directory { owner } => (EntryType::Directory, *owner, &[][..]),
                Entry::File(content) => (EntryType::Regular, 0, &content[..]),
                Entry::Link(_) => (EntryType::Symlink, 0, &[][..]),
            };
            let mut header = Header::new_gnu();
            header.set_entry_type(kind);
            header.set_mode(*mode);
            header.set_uid(owner);
            header.set_gid(owner);
            header.set_mtime(1);
            header.set_size(content.len() as u64);
            match entry {
                Entry::Link(target) => archive.append_link(&mut header, path, target)?,
                _ => archive.append_data(&mut header, path, content)?,
            }
        }
        let archive = archive.into_inner()?;
        Ok(Layer {
            blob: filter(Command::new(compression).arg("-1"), &archive)?,
            compression,
            diff_id: sha256(&archive)?,
        })
    }
}

/// The relative path of a file in a root with a merged `/usr`.
fn in_usr(path: &Path) -> PathBuf {
    let path = path.strip_prefix("/").unwrap_or(path);
    match MERGED.iter().any(|folder| path.starts_with(folder)) {
        true => Path::new("usr").join(path),
        false => path.to_owned(),
    }
}

/// `sha256:HEX`. A crate for it would be built before every command, the demo too.
pub(super) fn sha256(content: &[u8]) -> Result<String> {
    let sum = filter(&mut Command::new("sha256sum"), content)?;
    let hex = sum.get(..64).context("sha256sum printed no sum")?;
    Ok(format!("sha256:{}", String::from_utf8_lossy(hex)))
}
