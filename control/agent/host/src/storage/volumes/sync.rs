//! Brings the changes between two uploads of a folder into the volume that the first one filled.
//!
//! | Since the last upload | The volume's file |
//! |---|---|
//! | the folder's file is unchanged | stays |
//! | it is new or changed, and the service has left the volume's alone | is replaced |
//! | its owner or mode is new, and the service has left the volume's alone | gets it |
//! | both have changed | stays, with a warning |
//! | it is gone | goes only if the service has written nothing to the volume |
//!
//! If binary files of one directory have changed on both sides, they are two copies of a database, and a part of one would corrupt the
//! other. Then only text files that the volume already has in other directories are replaced.
//!
//! An upload that the order calls old changes nothing: the volume's files may be those of a later one.
//!
//! A running instance may change the volume meanwhile, so every path is resolved beneath it and follows no link.

use std::{
    collections::BTreeMap,
    ffi::{CString, OsString},
    fs::{self, File},
    io::{self, Read},
    os::unix::{
        ffi::OsStrExt,
        fs::{MetadataExt, PermissionsExt},
    },
    path::{Path, PathBuf},
};

use control_model::{
    assignment::Run,
    goal::runtime::Volume,
    name::Name,
    text::{listed, printable},
};
use rustix::fs::{
    AtFlags, Dir, FileType, Gid, Mode, OFlags, ResolveFlags, Uid, chownat, mkdirat, openat2,
    readlinkat, renameat, syncfs, unlinkat,
};
use serde::{Deserialize, Serialize};
use weft_volume::Space;

use super::{Owner, seed, tree};
use crate::{error::with_path, linux::durable};

/// The directory in the volume where new files wait until all are on disk.
const STAGING: &str = ".weft-upload";
/// As for Git, a file is binary if this much of it has a NUL.
const SNIFF_BYTES: u64 = 8_000;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Content {
    Directory,
    Link(OsString),
    Empty,
    /// With its digest.
    Text(String),
    Binary(String),
    /// A socket or a pipe.
    Other,
}

/// A folder and its entries, with their modes and owners; parents come first.
type Listing = BTreeMap<PathBuf, (Content, u32, Owner)>;

fn record_path(dir: &Path, kind: &str) -> PathBuf {
    let name = dir.file_name().unwrap_or_default().to_string_lossy();
    dir.with_file_name(format!(".{name}.{kind}"))
}

/// The digest of the last upload that the volume has had.
fn digest(dir: &Path) -> Option<String> {
    durable::read(&record_path(dir, "digest")).ok().flatten()
}

pub(super) fn forget(dir: &Path) {
    for kind in ["digest", "upload"] {
        // Most volumes have none.
        let _ = fs::remove_file(record_path(dir, kind));
    }
}

/// Notes that the volume has had an upload.
pub(super) fn record(dir: &Path, (digest, folder): (&String, &PathBuf)) -> io::Result<()> {
    write_record(dir, digest, &list(folder)?)
}

fn write_record(dir: &Path, digest: &str, listing: &Listing) -> io::Result<()> {
    let entries = listing
        .iter()
        .map(|(path, entry)| (path.as_os_str(), entry));
    durable::write(&record_path(dir, "upload"), &Vec::from_iter(entries))?;
    durable::write(&record_path(dir, "digest"), &digest)
}

fn open(root: &File, path: &Path, flags: OFlags) -> io::Result<File> {
    let (flags, resolve) = (
        flags | OFlags::NOFOLLOW | OFlags::CLOEXEC,
        ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS,
    );
    Ok(openat2(
        root,
        Path::new(".").join(path),
        flags,
        Mode::empty(),
        resolve,
    )?
    .into())
}

/// `None` if nothing is at `path`.
fn content(root: &File, path: &Path) -> io::Result<Option<(Content, fs::Metadata)>> {
    let entry = match open(root, path, OFlags::PATH) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        entry => entry?,
    };
    let metadata = entry.metadata()?;
    let content = if metadata.is_dir() {
        Content::Directory
    } else if metadata.is_symlink() {
        Content::Link(
            std::ffi::OsStr::from_bytes(readlinkat(&entry, "", Vec::new())?.as_bytes()).to_owned(),
        )
    } else if !metadata.is_file() {
        Content::Other
    } else if metadata.len() == 0 {
        Content::Empty
    } else {
        let (file, mut start) = (open(root, path, OFlags::NONBLOCK)?, Vec::new());
        (&file).take(SNIFF_BYTES).read_to_end(&mut start)?;
        let digest = weft_image::archive::digest(start.as_slice().chain(file))?;
        if start.contains(&0) {
            Content::Binary(digest)
        } else {
            Content::Text(digest)
        }
    };
    Ok(Some((content, metadata)))
}

fn list(folder: &Path) -> io::Result<Listing> {
    let (root, mut listing, mut dirs) = (File::open(folder)?, Listing::new(), vec![PathBuf::new()]);
    let top = root.metadata()?;
    listing.insert(
        PathBuf::new(),
        (Content::Directory, top.mode(), Owner::of(&top)),
    );
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(folder.join(&dir))? {
            let path = dir.join(entry?.file_name());
            if let Some((content, metadata)) =
                content(&root, &path)?.filter(|it| it.0 != Content::Other)
            {
                dirs.extend((content == Content::Directory).then(|| path.clone()));
                listing.insert(path, (content, metadata.mode(), Owner::of(&metadata)));
            }
        }
    }
    Ok(listing)
}

/// The changes that an upload makes to a volume.
#[derive(Default)]
struct Plan<'a> {
    /// Each with the owner of the file that it replaces.
    puts: BTreeMap<&'a Path, Option<Owner>>,
    removals: Vec<&'a Path>,
    left_out: Vec<&'a Path>,
}

impl Plan<'_> {
    /// Refuses it unless its files fit beside those that they replace.
    fn admit(&self, dir: &Path, folder: &Path) -> io::Result<Space> {
        let lengths = (self.puts.keys()).map(|it| Ok(folder.join(it).symlink_metadata()?.len()));
        seed::admit_files(dir, &lengths.collect::<io::Result<Vec<_>>>()?)
    }
}

fn last_upload(dir: &Path) -> io::Result<Listing> {
    let entries: Vec<(OsString, _)> =
        durable::read(&record_path(dir, "upload"))?.unwrap_or_default();
    Ok(entries
        .into_iter()
        .map(|(path, entry)| (path.into(), entry))
        .collect())
}

fn created(dir: &Path) -> i64 {
    fs::metadata(super::owner::image_marker(dir)).map_or(i64::MIN, |it| it.mtime())
}

/// Refuses an upload whose changes do not fit, and leaves the volume as it is.
pub(super) fn admit(dir: &Path, folder: &Path) -> io::Result<()> {
    let (before, new) = (last_upload(dir)?, list(folder)?);
    let plan = plan((&File::open(dir)?, created(dir)), &before, &new)?;
    plan.admit(dir, folder).map(drop)
}

/// `created` is the time at which the volume was made, in seconds since 1970.
fn plan<'a>(
    (volume, created): (&File, i64),
    before: &'a Listing,
    new: &'a Listing,
) -> io::Result<Plan<'a>> {
    let (mut plan, mut is_database) = (Plan::default(), false);
    for (path, entry) in new.iter().filter(|(path, entry)| {
        before
            .get(*path)
            .is_none_or(|it| (&it.0, it.1) != (&entry.0, entry.1))
    }) {
        // An error means that the service has put a link or a file in the way.
        let found = content(volume, path)
            .unwrap_or_else(|_| Some(Content::Other).zip(volume.metadata().ok()));
        let (has, had) = (
            found.as_ref().map(|it| &it.0),
            before.get(path).map(|it| &it.0),
        );
        let is_dir = entry.0 == Content::Directory;
        let has_parent = || {
            let parent = path.parent().unwrap_or(path);
            plan.puts.contains_key(parent) || open(volume, parent, OFlags::DIRECTORY).is_ok()
        };
        // Releases before 0.3.0 mounted the folder's text files over empty ones.
        let is_mount_point = has == Some(&Content::Empty);
        // A volume that no upload filled began as a copy of the image's directory, with its times.
        let is_of_image = matches!(&found, Some((Content::Text(_), it)) if it.mtime() < created);
        let is_untouched = has == had || before.is_empty() && (is_mount_point || is_of_image);
        if has == Some(&entry.0) && (is_dir || has != had) {
            continue;
        }
        if is_untouched && has.is_none_or(|it| !is_dir && *it != Content::Directory) && has_parent()
        {
            plan.puts.insert(
                path,
                found.filter(|_| had.is_some()).map(|it| Owner::of(&it.1)),
            );
        } else {
            is_database |= matches!(entry.0, Content::Binary(_));
            plan.left_out.push(path);
        }
    }
    let binary = plan
        .puts
        .keys()
        .filter(|it| matches!(new[**it].0, Content::Binary(_)));
    // Each with whether a binary file in it is replaced.
    let mut dirs = BTreeMap::new();
    for path in binary {
        *dirs.entry(path.parent().unwrap_or(path)).or_default() |= before.contains_key(*path);
    }
    dirs.retain(|dir, replaces| has_diverged(volume, dir, (before, new), *replaces));
    if is_database || !dirs.is_empty() {
        let is_edit = |path: &Path| {
            matches!(new[path].0, Content::Text(_))
                && open(volume, path, OFlags::PATH).is_ok()
                && !dirs.contains_key(path.parent().unwrap_or(path))
        };
        let others = plan.puts.extract_if(.., |path, _| !is_edit(path));
        plan.left_out.extend(others.map(|it| it.0));
    }
    let gone = before.keys().rev().filter(|it| !new.contains_key(*it));
    let gone: Vec<&Path> = gone
        .map(PathBuf::as_path)
        .filter(|it| open(volume, it, OFlags::PATH).is_ok())
        .collect();
    match gone.is_empty() || is_unwritten(volume, before)? {
        true => plan.removals = gone,
        false => plan.left_out.extend(gone),
    }
    Ok(plan)
}

/// True if the service has changed a file in `dir` that the upload has changed or removed, or has written a binary file
/// beside one that the upload `replaces`.
fn has_diverged(
    volume: &File,
    dir: &Path,
    (before, new): (&Listing, &Listing),
    replaces: bool,
) -> bool {
    let entries = open(volume, dir, OFlags::DIRECTORY).and_then(|it| Ok(Dir::new(it)?));
    entries.into_iter().flatten().flatten().any(|entry| {
        let path = dir.join(std::ffi::OsStr::from_bytes(entry.file_name().to_bytes()));
        let (had, wanted) = (
            before.get(&path).map(|it| &it.0),
            new.get(&path).map(|it| &it.0),
        );
        let is_disputed = had.is_some() && had != wanted;
        let has = (replaces || is_disputed)
            .then(|| content(volume, &path).ok().flatten())
            .flatten();
        has.is_some_and(|(has, _)| {
            ![had, wanted].contains(&Some(&has))
                && (is_disputed || matches!(has, Content::Binary(_)))
        })
    })
}

/// True if the volume holds exactly what an upload had.
fn is_unwritten(volume: &File, listing: &Listing) -> io::Result<bool> {
    let mut count = 1;
    tree::walk(volume, |_, _| {
        count += 1;
        Ok(())
    })?;
    let is_same = |(path, entry): (&PathBuf, &(Content, u32, Owner))| {
        content(volume, path)
            .ok()
            .flatten()
            .is_some_and(|it| it.0 == entry.0)
    };
    Ok(count == listing.len() && listing.iter().all(is_same))
}

/// Brings the changed owners, unless the volume has a `user`, and the changed modes of directories. Those that the service has set stay.
fn update_attributes(
    volume: &File,
    (before, new): (&Listing, &Listing),
    user: Option<Owner>,
) -> io::Result<()> {
    for (path, (_, mode, owner)) in new {
        let changed = before
            .get(path)
            .filter(|it| (it.1, it.2) != (*mode, *owner));
        let Some(((_, old_mode, old_owner), entry)) =
            changed.and_then(|it| Some((it, open(volume, path, OFlags::PATH).ok()?)))
        else {
            continue;
        };
        let has = entry.metadata()?;
        if user.is_none() && Owner::of(&has) == *old_owner {
            chownat(
                &entry,
                "",
                Some(Uid::from_raw(owner.uid)),
                Some(Gid::from_raw(owner.gid)),
                AtFlags::EMPTY_PATH,
            )?;
        }
        if has.is_dir() && has.mode() == *old_mode && FileType::from_raw_mode(*mode).is_dir() {
            open(volume, path, OFlags::DIRECTORY)?
                .set_permissions(fs::Permissions::from_mode(*mode))?;
        }
    }
    Ok(())
}

/// True if an existing volume is to get the changes of its upload.
pub(super) fn is_due(dir: &Path, run: &Run, volume: &Volume) -> bool {
    let upload = volume.upload.as_ref();
    upload.is_some_and(|it| !run.old_uploads.contains(it)) && digest(dir).as_ref() != upload
}

/// Brings an existing volume its upload, unless that is old. Returns a warning about what it left out.
pub(super) fn bring(
    dir: &Path,
    (run, name): (&Run, &Name),
    upload: Option<(&String, &PathBuf)>,
    user: Option<Owner>,
) -> io::Result<Option<String>> {
    let volume = run.runtime.volumes.iter().find(|it| it.name == *name);
    match volume.and_then(|it| it.upload.as_ref()) {
        Some(old) if run.old_uploads.contains(old) => Ok((digest(dir).as_ref() != Some(old)).then(|| {
            "going back changes no data, so it keeps its files: to bring the folder's, touch the folder and apply it again".to_owned()
        })),
        _ => upload.map_or(Ok(None), |upload| update(dir, upload, user)),
    }
}

/// Applies an upload unless the volume has had it. Returns a warning that names the changes which it left out.
fn update(
    dir: &Path,
    (digest, folder): (&String, &PathBuf),
    user: Option<Owner>,
) -> io::Result<Option<String>> {
    if self::digest(dir).as_ref() == Some(digest) {
        return Ok(None);
    }
    let (volume, before, new) = (File::open(dir)?, last_upload(dir)?, list(folder)?);
    let clear = || match tree::remove(dir, ".", STAGING) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    };
    clear()?;
    let planned = || plan((&volume, created(dir)), &before, &new);
    let plan = planned()?;
    let space = plan.admit(dir, folder)?;
    let applied = apply(
        (&plan, planned),
        (&volume, &File::open(folder)?),
        user,
        &space,
    );
    applied
        .and(clear())
        .map_err(with_path("bring the folder's changes to", dir))?;
    update_attributes(&volume, (&before, &new), user)
        .map_err(with_path("change owners and modes in", dir))?;
    syncfs(&volume)?;
    write_record(dir, digest, &new)?;
    let names: Vec<_> = plan
        .left_out
        .iter()
        .map(|it| printable(&it.to_string_lossy()).into_owned())
        .collect();
    Ok((!names.is_empty()).then(|| {
        format!(
            "the service has written to the volume, so the changes to {} were left out: make them with weft cp or weft exec",
            listed(names.iter().map(String::as_str))
        )
    }))
}

fn apply<'a>(
    (plan, planned): (&Plan<'_>, impl Fn() -> io::Result<Plan<'a>>),
    (volume, folder): (&File, &File),
    user: Option<Owner>,
    space: &Space,
) -> io::Result<()> {
    let place = |root: &File, path: &Path| {
        let name = CString::new(path.file_name().unwrap_or_default().as_bytes())?;
        io::Result::Ok((
            open(root, path.parent().unwrap_or(path), OFlags::DIRECTORY)?,
            name,
        ))
    };
    mkdirat(volume, STAGING, Mode::RWXU)?;
    let staging = open(volume, Path::new(STAGING), OFlags::DIRECTORY)?;
    for (number, (path, owner)) in plan.puts.iter().enumerate() {
        let ((source, name), staged) = (place(folder, path)?, CString::new(number.to_string())?);
        if let Some((from, to)) = seed::copy_entry((&source, &name), (&staging, &staged), space)? {
            seed::copy_metadata(&from.metadata()?, &to)?;
        }
        if let Some(Owner { uid, gid }) = owner.or(user) {
            chownat(
                &staging,
                &staged,
                Some(Uid::from_raw(uid)),
                Some(Gid::from_raw(gid)),
                AtFlags::SYMLINK_NOFOLLOW,
            )?;
        }
    }
    syncfs(volume)?;
    for path in &plan.removals {
        let (dir, name) = place(volume, path)?;
        unlinkat(&dir, &name, AtFlags::empty())
            .or_else(|_| unlinkat(&dir, &name, AtFlags::REMOVEDIR))?;
    }
    // A running instance may have written to some while they were copied.
    let still = planned()?.puts;
    for (number, path) in plan
        .puts
        .keys()
        .enumerate()
        .filter(|it| still.contains_key(it.1))
    {
        let (dir, name) = place(volume, path)?;
        renameat(&staging, number.to_string(), &dir, &name)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use tempfile::TempDir;

    use super::*;

    /// `NAME=CONTENT`, `NAME->TARGET` or `NAME/`, with spaces between them. `~` stands for a NUL.
    fn fill(dir: &Path, files: &str) {
        let _ = fs::remove_dir_all(dir);
        fs::create_dir(dir).unwrap();
        for file in files.split_whitespace() {
            match (file.split_once('='), file.split_once("->")) {
                (Some((name, text)), _) => {
                    fs::write(dir.join(name), text.replace('~', "\0")).unwrap()
                }
                (_, Some((name, target))) => symlink(target, dir.join(name)).unwrap(),
                _ => fs::create_dir(dir.join(file)).unwrap(),
            }
        }
    }

    #[test]
    fn the_first_upload_replaces_the_images_file_and_not_the_services() {
        let root = TempDir::new().unwrap();
        let [folder, volume] = ["folder", "volume"].map(|it| root.path().join(it));
        fs::write(super::super::owner::image_marker(&volume), "").unwrap();
        fill(&volume, "index=image own=service");
        File::open(volume.join("index"))
            .unwrap()
            .set_modified(std::time::UNIX_EPOCH)
            .unwrap();
        fill(&folder, "index=user own=user");
        update(&volume, (&"1".to_owned(), &folder), None).unwrap();
        let read = |name| fs::read_to_string(volume.join(name)).unwrap();
        assert_eq!(["index", "own"].map(read), ["user", "service"]);
    }

    #[test]
    fn files_that_do_not_fit_are_refused_before_any_is_written() {
        let root = TempDir::new().unwrap();
        let [folder, new] = ["folder", "new"].map(|it| root.path().join(it));
        fill(&folder, "film=");
        let disk = rustix::fs::statvfs(root.path()).unwrap();
        let film = File::create(folder.join("film")).unwrap();
        film.set_len(disk.f_blocks * disk.f_frsize).unwrap();
        let owner = Owner::of(&film.metadata().unwrap());
        let seed = seed::Seed::new(File::open(&folder).ok(), owner);
        let plan = Plan {
            puts: [(Path::new("film"), None)].into(),
            ..Plan::default()
        };
        for refused in [seed.admit(&new), plan.admit(root.path(), &folder)] {
            let error = refused.unwrap_err();
            assert!(error.to_string().contains("has room for"), "{error}");
        }
    }

    #[test]
    fn a_new_mode_or_owner_arrives() {
        let root = TempDir::new().unwrap();
        let [folder, volume] = ["folder", "volume"].map(|it| root.path().join(it));
        for dir in [&folder, &volume] {
            fill(dir, "d/ d/f=1");
        }
        record(&volume, (&"1".to_owned(), &folder)).unwrap();
        for path in ["", "d", "d/f"].map(|it| folder.join(it)) {
            fs::set_permissions(&path, fs::Permissions::from_mode(0o710)).unwrap();
            // Only root can give a file away.
            let _ = std::os::unix::fs::chown(path, Some(101), None);
        }
        assert_eq!(
            update(&volume, (&"2".to_owned(), &folder), None).unwrap(),
            None
        );
        assert_eq!(list(&volume).unwrap(), list(&folder).unwrap());
    }

    #[test]
    fn an_edit_arrives_and_nothing_that_the_service_wrote_is_overwritten() {
        // The first upload, the volume since, the second upload, the volume after it, and the files left out.
        for (first, written, second, expected, left_out) in [
            (
                "conf=1 db=~1",
                "conf=1 db=~2 log=x",
                "conf=2 db=~1",
                "conf=2 db=~2 log=x",
                "",
            ),
            (
                "conf=1",
                "conf=own",
                "conf=2 d/ d/new=1",
                "conf=own d/ d/new=1",
                "conf",
            ),
            ("conf=1", "", "conf=2", "", "conf"),
            ("a=1 d/ d/b=1", "a=1 d/ d/b=1", "a=1", "a=1", ""),
            ("a=1 b=1", "a=1 b=1 own=1", "a=1", "a=1 b=1 own=1", "b"),
            (
                "d/ d/log=~1 d/table=~1 conf=1",
                "d/ d/log=~2 d/table=~1 conf=1",
                "d/ d/log=~3 d/table=~3 conf=2",
                "d/ d/log=~2 d/table=~1 conf=2",
                "d/log, d/table",
            ),
            ("db=~1", "db=~1 wal=~", "db=~2", "db=~1 wal=~", "db"),
            (
                "log1=a list=1",
                "log1=ab list=1",
                "base2=~ list=2",
                "log1=ab list=1",
                "base2, list, log1",
            ),
            ("a=~1", "a=~1 own=~", "a=~1 b=~", "a=~1 b=~ own=~", ""),
            (
                "d/ d/f=1",
                "d->../outside",
                "d/ d/f=2 d/g=2",
                "d->../outside",
                "d/f, d/g",
            ),
            (
                "",
                "conf= own=1",
                "conf=1 logo=~",
                "conf=1 logo=~ own=1",
                "",
            ),
            ("l->a", "l->a", "l->b", "l->b", ""),
        ] {
            let root = TempDir::new().unwrap();
            let [folder, volume, wanted, outside] =
                ["folder", "volume", "wanted", "outside"].map(|it| root.path().join(it));
            fill(&outside, "f=1");
            if !first.is_empty() {
                fill(&folder, first);
                record(&volume, (&"1".to_owned(), &folder)).unwrap();
            }
            fill(&volume, written);
            fill(&folder, second);
            let warning = update(&volume, (&"2".to_owned(), &folder), None).unwrap();
            fill(&wanted, expected);
            assert_eq!(list(&volume).unwrap(), list(&wanted).unwrap(), "{second}");
            let named = warning.as_ref().map_or("", |it| {
                it.split_once("changes to ")
                    .unwrap()
                    .1
                    .split_once(" were")
                    .unwrap()
                    .0
            });
            assert_eq!(named, left_out, "{second}");
            fill(&wanted, "f=1");
            assert_eq!(list(&outside).unwrap(), list(&wanted).unwrap());
        }
    }
}
