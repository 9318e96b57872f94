//! Directories that each instance has to itself, where its programs expect the machine's: temporary files, sockets, locks and
//! shared memory. Everything else is the host's.
//!
//! | path | holds | lasts |
//! |---|---|---|
//! | `/tmp`, `/var/tmp` | files, on disk | as long as the instance |
//! | `/run/instance` | files, on disk; the working directory | as long as the instance |
//! | `/run` | what packages expect there, empty, and what the host's own services offer | as long as the process |
//! | `/dev/shm` | shared memory | as long as the process |
//!
//! Paths in the host's `/tmp` or `/var/tmp` stay shared if the command or environment names them: directories anywhere
//! in the text, files only as a whole argument.

use std::{
    collections::BTreeMap,
    fs::{self, File, Metadata},
    io,
    os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt, PermissionsExt, chown, symlink},
    path::{Path, PathBuf},
};

use nix::{
    fcntl::OFlag,
    mount::{MsFlags, mount},
    unistd::{Group, User},
};
use rustix::{
    fs::{
        AtFlags, CWD, FileType, Gid, Mode, OFlags, ResolveFlags, Uid, chownat, mkdirat, mknodat,
        openat2,
    },
    io::Errno,
};

use crate::{
    error::with_path,
    linux::overlay::{fd_path, mount_layer},
};

/// The directories on disk: where the instance sees each, and its name below the instance's private directory.
const ON_DISK: [(&str, &str); 2] = [("/tmp", "tmp"), ("/var/tmp", "var-tmp")];
pub(crate) const RUN: &str = "/run";
/// Writable by any user.
const WORLD_WRITABLE: u32 = 0o1777;
/// The default working directory.
pub(crate) const WORKING_DIR: &str = "/run/instance";
const WORK: &str = "work";

/// Creates the directories that last as long as the instance, in `private`.
pub(crate) fn make(private: &Path) -> io::Result<()> {
    for name in ON_DISK.map(|(_, name)| name).into_iter().chain([WORK]) {
        let dir = private.join(name);
        fs::create_dir_all(&dir)?;
        fs::set_permissions(&dir, fs::Permissions::from_mode(WORLD_WRITABLE))?;
    }
    Ok(())
}

/// Mounts the directories for the calling process, which has mounts of its own; `words` are its command and environment.
pub(crate) fn mount_all<'a>(
    private: &Path,
    words: impl Iterator<Item = &'a str>,
) -> io::Result<()> {
    // Open these before other mounts hide them.
    let work = MountSource::new(&private.join(WORK))?;
    let mut own = Vec::new();
    for (path, name) in ON_DISK {
        if Path::new(path).is_dir() {
            own.push((path, MountSource::new(&private.join(name))?));
        }
    }
    let mut named = BTreeMap::new();
    for word in words {
        for path in named_paths(word)
            .into_iter()
            .filter(|path| is_shared(word, path))
        {
            named.insert(path.clone(), MountSource::new(&path)?);
        }
    }
    let host_run_entries = host_run_entries()?;
    for (path, source) in own {
        source.bind(Path::new(path))?;
    }
    for (path, source) in named {
        source.bind_inside(&path, &[])?;
    }
    tmpfs(Path::new(RUN), 0o755)?;
    for (name, entry) in host_run_entries {
        entry.create(&Path::new(RUN).join(name))?;
    }
    for dir in tmpfiles_dirs() {
        dir.make()?;
    }
    fs::create_dir_all(WORKING_DIR)?;
    work.bind(Path::new(WORKING_DIR))?;
    let memory = Path::new("/dev/shm");
    if memory.is_dir() {
        tmpfs(memory, WORLD_WRITABLE)?;
    }
    Ok(())
}

/// True if the host's `path`, named in `word`, stays visible to the instance.
fn is_shared(word: &str, path: &Path) -> bool {
    let is_leftover = path
        .extension()
        .is_some_and(|end| end == "pid" || end == "lock");
    fs::symlink_metadata(path).is_ok_and(|metadata| {
        metadata.is_dir() || metadata.is_file() && Path::new(word) == path && !is_leftover
    })
}

/// The paths directly below `/tmp` and `/var/tmp` that a text names, existing or not.
fn named_paths(text: &str) -> Vec<PathBuf> {
    let ends = |c: char| c.is_whitespace() || "/\"'`:;=,|&<>(){}[]$*?\\".contains(c);
    let mut found = Vec::new();
    for (root, _) in ON_DISK {
        for (at, _) in text.match_indices(root) {
            // Another directory may end like this one.
            let begins = text[..at]
                .chars()
                .next_back()
                .is_none_or(|c| ends(c) && c != '/');
            let rest = text[at + root.len()..].strip_prefix('/');
            let name = rest.and_then(|rest| rest.split(ends).next());
            let name = name.filter(|name| !matches!(*name, "" | "." | ".."));
            found.extend(
                name.filter(|_| begins)
                    .map(|name| Path::new(root).join(name)),
            );
        }
    }
    found
}

/// True if `mountinfo` (proc(5)) lists a mount point below `dir`.
fn has_inner_mounts(mountinfo: &[u8], dir: &Path) -> bool {
    let dir = dir.to_string_lossy().replace('\\', "\\134");
    let dir = PathBuf::from(dir.replace(' ', "\\040").replace('\t', "\\011"));
    let mountinfo = String::from_utf8_lossy(mountinfo);
    let mut points = mountinfo.lines().filter_map(|it| it.split(' ').nth(4));
    points.any(|it| Path::new(it) != dir && Path::new(it).starts_with(&dir))
}

/// An `O_PATH` handle that can be bind-mounted even after another mount hides its path.
#[derive(Debug)]
pub(crate) struct MountSource(File);

impl MountSource {
    /// Opens `path` in the caller's mount namespace.
    pub(crate) fn new(path: &Path) -> io::Result<Self> {
        let flags = OFlag::O_PATH | OFlag::O_CLOEXEC;
        let file = File::options()
            .read(true)
            .custom_flags(flags.bits())
            .open(path);
        file.map(Self).map_err(with_path("find", path))
    }

    /// Opens a path that had no symbolic link when it was resolved, and fails if it has one now.
    pub(crate) fn exact(path: &Path) -> io::Result<Self> {
        let file = open_exact(path).map_err(with_path("find", path));
        file.map(Self)
    }

    /// A view of this directory below `upload`, whose changes go to memory at `scratch`. A file is its own view, and so is a
    /// directory that overlayfs refuses, such as one on FAT, or one with mounts inside, which it would hide.
    pub(crate) fn overlay(self, upload: Option<&Path>, scratch: &Path) -> io::Result<Self> {
        let mounts = fs::read("/proc/thread-self/mountinfo")?;
        if has_inner_mounts(&mounts, &fs::read_link(fd_path(&self.0))?) {
            return Ok(self);
        }
        fs::create_dir_all(scratch)?;
        tmpfs(scratch, 0o700)?;
        let upper = scratch.join("upper");
        fs::create_dir(&upper)?;
        fs::set_permissions(&upper, fs::Permissions::from_mode(0o777))?;
        fs::create_dir(scratch.join("work"))?;
        let upload = upload.map(File::open).transpose()?;
        let lower = Vec::from_iter(upload.iter().chain([&self.0]).map(fd_path));
        match mount_layer(&lower.join(":"), scratch, &upper) {
            Ok(()) => Self::new(&upper),
            Err(_) => Ok(self),
        }
    }

    /// Opens a part of this volume, to which no symbolic link may lead out of it. Missing directories are created.
    pub(crate) fn beneath(&self, part: &Path) -> io::Result<Self> {
        let open = |path: &Path| open_beneath(&self.0, path);
        let walk = || {
            let (mut walked, mut entry) = (PathBuf::new(), open(Path::new(""))?);
            for name in part {
                walked.push(name);
                if matches!(open(&walked), Err(Errno::NOENT)) {
                    let like = entry.metadata()?;
                    mkdirat(&entry, name, Mode::from_raw_mode(like.mode()))?;
                    let owner = (
                        Some(Uid::from_raw(like.uid())),
                        Some(Gid::from_raw(like.gid())),
                    );
                    chownat(&entry, name, owner.0, owner.1, AtFlags::SYMLINK_NOFOLLOW)?;
                    // The umask has narrowed its mode.
                    let created = openat2(
                        &entry,
                        name,
                        OFlags::DIRECTORY | OFlags::CLOEXEC,
                        Mode::empty(),
                        ResolveFlags::NO_SYMLINKS,
                    )?;
                    File::from(created).set_permissions(like.permissions())?;
                }
                entry = open(&walked)?;
            }
            io::Result::Ok(Self(entry))
        };
        walk().map_err(with_path("find the subPath", part))
    }

    /// Bind-mounts it recursively at `path`.
    pub(crate) fn bind(&self, path: &Path) -> io::Result<()> {
        let own = fd_path(&self.0);
        let flags = MsFlags::MS_BIND | MsFlags::MS_REC;
        let bound = mount(Some(&*own), path, None::<&str>, flags, None::<&str>);
        bound.map_err(|error| with_path("mount", path)(error.into()))
    }

    /// As [`MountSource::create_and_bind`], at a path that may lie in one of the instance's `volumes` or private directories.
    /// The links that the instance has left there lead nowhere else.
    pub(crate) fn bind_inside(&self, path: &Path, volumes: &[&Path]) -> io::Result<()> {
        let private = ON_DISK.map(|it| it.0).into_iter().chain([WORKING_DIR]);
        let trees = private.map(Path::new).chain(volumes.iter().copied());
        let above = trees
            .filter(|it| path != *it)
            .filter_map(|it| Some((it, path.strip_prefix(it).ok()?)));
        let Some((tree, part)) = above.min_by_key(|(_, part)| part.iter().count()) else {
            return self.create_and_bind(path);
        };
        let point = self
            .mount_point(tree, part)
            .map_err(with_path("make", path))?;
        self.bind(Path::new(&fd_path(&point)))
    }

    /// Opens or creates `part` beneath `tree`, as a directory if this is one.
    fn mount_point(&self, tree: &Path, part: &Path) -> io::Result<File> {
        let root = File::open(tree)?;
        let (mut walked, mut entry) = (PathBuf::new(), root.try_clone()?);
        for name in part {
            walked.push(name);
            if matches!(open_beneath(&root, &walked), Err(Errno::NOENT)) {
                // Neither call follows a link.
                match walked != part || self.0.metadata()?.is_dir() {
                    true => mkdirat(&entry, name, Mode::from_raw_mode(0o777))?,
                    false => mknodat(
                        &entry,
                        name,
                        FileType::RegularFile,
                        Mode::from_raw_mode(0o666),
                        0,
                    )?,
                }
            }
            entry = open_beneath(&root, &walked).map_err(|error| match error {
                Errno::XDEV => io::Error::other(format!(
                    "a symbolic link on the way is absolute or leads out of {}: remove it",
                    tree.display()
                )),
                error => error.into(),
            })?;
        }
        Ok(entry)
    }

    /// As [`MountSource::bind`], at a path that may not be there yet.
    pub(crate) fn create_and_bind(&self, path: &Path) -> io::Result<()> {
        let make = || {
            if self.0.metadata()?.is_dir() {
                return fs::create_dir_all(path);
            }
            if let Some(parent) = path.parent() {
                fs::create_dir_all(parent)?;
            }
            File::create(path).map(drop)
        };
        if !path.exists() {
            make().map_err(with_path("make", path))?;
        }
        self.bind(path)
    }
}

/// An `O_PATH` handle of a path without symbolic links.
pub(super) fn open_exact(path: &Path) -> io::Result<File> {
    let (flags, resolve) = (OFlags::PATH | OFlags::CLOEXEC, ResolveFlags::NO_SYMLINKS);
    Ok(openat2(CWD, path, flags, Mode::empty(), resolve)?.into())
}

fn open_beneath(root: &File, path: &Path) -> Result<File, Errno> {
    let (flags, resolve) = (
        OFlags::PATH | OFlags::CLOEXEC,
        ResolveFlags::BENEATH | ResolveFlags::NO_MAGICLINKS,
    );
    openat2(
        root,
        Path::new(".").join(path),
        flags,
        Mode::empty(),
        resolve,
    )
    .map(File::from)
}

pub(crate) fn tmpfs(path: &Path, mode: u32) -> io::Result<()> {
    tmpfs_with(path, &format!("mode={mode:o}"))
}

pub(crate) fn tmpfs_with(path: &Path, options: &str) -> io::Result<()> {
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    let mounted = mount(Some("tmpfs"), path, Some("tmpfs"), flags, Some(options));
    mounted.map_err(|error| with_path("mount", path)(error.into()))
}

/// Something right below the host's `/run`.
#[derive(Debug)]
enum Entry {
    /// Shared with the host: its system services.
    Host(MountSource),
    Link(PathBuf),
    /// A program's directory for sockets and locks; recreated empty.
    Own(Metadata),
}

impl Entry {
    fn create(self, path: &Path) -> io::Result<()> {
        match self {
            Self::Host(source) => source.create_and_bind(path),
            Self::Link(target) => symlink(target, path),
            Self::Own(like) => {
                fs::create_dir(path)?;
                chown(path, Some(like.uid()), Some(like.gid()))?;
                fs::set_permissions(path, like.permissions())
            }
        }
    }
}

fn host_run_entries() -> io::Result<BTreeMap<PathBuf, Entry>> {
    let mut entries = BTreeMap::new();
    for entry in fs::read_dir(RUN)?.flatten() {
        let (path, name) = (entry.path(), PathBuf::from(entry.file_name()));
        // Skip entries that have vanished.
        let Ok(metadata) = entry.metadata() else {
            continue;
        };
        let kind = metadata.file_type();
        let entry = if kind.is_symlink() {
            fs::read_link(&path).ok().map(Entry::Link)
        } else if kind.is_socket() || (kind.is_dir() && is_system_dir(&path, &metadata)) {
            MountSource::new(&path).ok().map(Entry::Host)
        } else if kind.is_dir() {
            Some(Entry::Own(metadata))
        } else {
            None
        };
        entries.extend(entry.map(|entry| (name, entry)));
    }
    Ok(entries)
}

/// True if a directory in `/run` belongs to a system service (systemd, D-Bus, name resolution, a container engine)
/// rather than to a program that may run in several instances.
fn is_system_dir(path: &Path, metadata: &Metadata) -> bool {
    let is_used = fs::read_dir(path).is_ok_and(|mut entries| entries.next().is_some());
    metadata.uid() == 0 && metadata.mode() & 0o022 == 0 && is_used
}

/// A directory that a package expects below `/run` (tmpfiles.d(5), types `d` and `D`).
#[derive(Debug, PartialEq, Eq)]
struct TmpfilesDir {
    path: PathBuf,
    mode: u32,
    user: String,
    group: String,
}

fn tmpfiles_dirs() -> Vec<TmpfilesDir> {
    let files = ["/usr/lib/tmpfiles.d", "/etc/tmpfiles.d"].into_iter();
    let files = files.flat_map(fs::read_dir).flatten().flatten();
    let mut dirs: Vec<_> = files
        .filter_map(|file| fs::read_to_string(file.path()).ok())
        .flat_map(|text| {
            text.lines()
                .filter_map(TmpfilesDir::parse)
                .collect::<Vec<_>>()
        })
        .collect();
    dirs.sort_by(|a, b| a.path.cmp(&b.path));
    dirs
}

impl TmpfilesDir {
    fn parse(line: &str) -> Option<Self> {
        let mut words = line.split_whitespace();
        let kind = words.next()?;
        if !matches!(
            kind.trim_end_matches(['!', '-', '=', '~', '^', '+']),
            "d" | "D"
        ) {
            return None;
        }
        let path = words.next()?;
        let below = path
            .strip_prefix("/run/")
            .or_else(|| path.strip_prefix("/var/run/"))?;
        let mode = words.next().unwrap_or("-").trim_start_matches(['~', ':']);
        let mut owner = || match words.next() {
            None | Some("-") => "root".to_owned(),
            Some(name) => name.trim_start_matches(':').to_owned(),
        };
        // One with a specifier (`%`) depends on the boot or the machine.
        (!below.contains('%')).then(|| Self {
            path: Path::new(RUN).join(below),
            mode: u32::from_str_radix(mode, 8).unwrap_or(0o755),
            user: owner(),
            group: owner(),
        })
    }

    /// Creates it, unless it exists or its owner is unknown.
    fn make(&self) -> io::Result<()> {
        let user = match self.user.parse() {
            Ok(uid) => Some(uid),
            Err(_) => User::from_name(&self.user)?.map(|user| user.uid.as_raw()),
        };
        let group = match self.group.parse() {
            Ok(gid) => Some(gid),
            Err(_) => Group::from_name(&self.group)?.map(|group| group.gid.as_raw()),
        };
        if user.is_none() || group.is_none() || self.path.exists() {
            return Ok(());
        }
        fs::create_dir_all(&self.path)?;
        chown(&self.path, user, group)?;
        fs::set_permissions(&self.path, fs::Permissions::from_mode(self.mode))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_mount_below_a_directory_is_an_inner_one() {
        let mounts =
            b"30 1 8:1 / /srv rw - ext4 a rw\n31 30 8:2 / /srv/my\\040data/disk rw - ext4 b rw\n";
        for (dir, want) in [
            ("/srv/my data", true),
            ("/srv/my data/disk", false),
            ("/srv/my", false),
        ] {
            assert_eq!(has_inner_mounts(mounts, Path::new(dir)), want, "{dir}");
        }
    }

    #[test]
    fn a_directory_that_is_named_anywhere_is_found_and_a_longer_name_is_another() {
        for (text, dirs) in [
            ("/tmp", vec![]),
            ("/tmp/", vec![]),
            ("/tmp/..", vec![]),
            ("/srv/tmp/a", vec![]),
            ("/tmpfoo/a", vec![]),
            ("/tmp/a", vec!["/tmp/a"]),
            ("--dir=/tmp/a/b/c", vec!["/tmp/a"]),
            (
                "/usr/bin:/tmp/a/bin:/var/tmp/b",
                vec!["/tmp/a", "/var/tmp/b"],
            ),
            (
                "exec '/tmp/a/run' >/tmp/b; cd /tmp/c",
                vec!["/tmp/a", "/tmp/b", "/tmp/c"],
            ),
        ] {
            let dirs: Vec<_> = dirs.into_iter().map(PathBuf::from).collect();
            assert_eq!(named_paths(text), dirs, "{text}");
        }
    }

    #[test]
    fn directories_that_packages_expect_below_run_are_read_from_their_lines() {
        let dir_at = |path: &str, mode, user: &str, group: &str| {
            Some(TmpfilesDir {
                path: path.into(),
                mode,
                user: user.into(),
                group: group.into(),
            })
        };
        for (line, dir) in [
            (
                "d /run/postgresql 2775 postgres postgres - -",
                dir_at("/run/postgresql", 0o2775, "postgres", "postgres"),
            ),
            (
                "D! /var/run/app - app -",
                dir_at("/run/app", 0o755, "app", "root"),
            ),
            ("d /run/a", dir_at("/run/a", 0o755, "root", "root")),
            ("d /run/user/%U 0700", None),
            ("d /var/lib/app 0755 root root", None),
            ("f /run/app/file 0644 root root", None),
            ("# d /run/a", None),
            ("", None),
        ] {
            assert_eq!(TmpfilesDir::parse(line), dir, "{line}");
        }
    }

    #[test]
    fn no_mount_point_is_made_through_a_link_that_leaves_its_volume() {
        let temp = tempfile::tempdir().unwrap();
        let [volume, outside, file] = ["volume", "outside", "file"].map(|it| temp.path().join(it));
        for dir in [&volume.join("v2"), &outside] {
            fs::create_dir_all(dir).unwrap();
        }
        fs::write(&file, "").unwrap();
        symlink(&outside, volume.join("dir")).unwrap();
        symlink("../outside/marker", volume.join("dangling")).unwrap();
        symlink("v2", volume.join("current")).unwrap();
        let source = MountSource::new(&file).unwrap();
        for part in ["dir/marker", "dir/sub/marker", "dangling"] {
            let error = source
                .bind_inside(&volume.join(part), &[&volume])
                .unwrap_err();
            assert!(error.to_string().contains("symbolic link"), "{error}");
            source.mount_point(&volume, Path::new(part)).unwrap_err();
            MountSource::new(&volume)
                .unwrap()
                .beneath(Path::new(part))
                .unwrap_err();
        }
        MountSource::exact(&volume.join("dir")).unwrap_err();
        assert_eq!(fs::read_dir(&outside).unwrap().count(), 0);
        source
            .mount_point(&volume, Path::new("current/new/conf"))
            .unwrap();
        assert!(volume.join("v2/new/conf").is_file());
    }
}
