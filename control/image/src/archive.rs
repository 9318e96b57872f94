//! Gzipped tar archives of a user's files, for uploads and `weft cp`.

use std::{
    fs::{self, File, Metadata},
    io::{self, Read, Write},
    os::unix::fs::{MetadataExt, lchown},
    path::{Path, PathBuf},
};

use flate2::{Compression, read::GzDecoder, write::GzEncoder};
use tar::{Archive, Builder, EntryType, Header};

use crate::digest::DigestReader;

/// The name of an uploaded folder in its archive. An uploaded file lies in it.
pub const UPLOAD_ROOT: &str = "data";
/// The beginning of the name of the directory in which a copy waits until it is complete.
const STAGING: &str = ".weft-cp";
/// The kernel's limit of symbolic links in one path.
const MAX_LINKS: usize = 40;

/// The fate of a symbolic link at which a file or directory arrives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Links {
    /// For an archive from an instance, which may have sent the link too.
    Replace,
    /// The link's target is written. The caller must be confined to the files that the link's maker may change.
    Follow,
}

fn at(path: &Path) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

/// `sha256:HEX` of all that `source` has.
pub fn digest(source: impl Read) -> io::Result<String> {
    Ok(DigestReader::new(source).finish(u64::MAX)?.to_string())
}

/// Writes `path` as `name`, with owners, modes and times, and without sockets, pipes, devices and an upload's `.git`.
/// Equal files give equal bytes. Returns a file that changed meanwhile.
pub fn pack(
    path: &Path,
    name: &Path,
    is_upload: bool,
    out: impl Write,
) -> io::Result<Option<PathBuf>> {
    let mut tar = Builder::new(GzEncoder::new(out, Compression::fast()));
    let version = |it: &Metadata| (it.len(), it.mtime(), it.mtime_nsec());
    let mut read = Vec::new();
    let mut open = vec![(
        path.to_owned(),
        name.to_owned(),
        fs::metadata(path).map_err(at(path))?,
    )];
    while let Some((path, name, metadata)) = open.pop() {
        let mut header = Header::new_gnu();
        header.set_mode(metadata.mode() & 0o7777);
        header.set_uid(metadata.uid().into());
        header.set_gid(metadata.gid().into());
        header.set_mtime(metadata.mtime().try_into().unwrap_or(0));
        header.set_size(0);
        let mut add = || {
            // An upload is stored as a layer, in which such a name deletes a file.
            if is_upload
                && name
                    .file_name()
                    .is_some_and(|it| it.as_encoded_bytes().starts_with(b".wh."))
            {
                return Err(io::Error::other(
                    "a name that begins with .wh. cannot be uploaded: rename it",
                ));
            }
            if metadata.is_dir() {
                header.set_entry_type(EntryType::Directory);
                tar.append_data(&mut header, &name, io::empty())?;
                let mut entries: Vec<_> = fs::read_dir(&path)?.collect::<io::Result<_>>()?;
                entries.retain(|it| !is_upload || it.file_name() != ".git");
                entries.sort_by_key(|it| std::cmp::Reverse(it.file_name()));
                for entry in entries {
                    open.push((
                        entry.path(),
                        name.join(entry.file_name()),
                        entry.metadata()?,
                    ));
                }
            } else if metadata.is_symlink() {
                header.set_entry_type(EntryType::Symlink);
                tar.append_link(&mut header, &name, fs::read_link(&path)?)?;
            } else if metadata.is_file() {
                header.set_size(metadata.len());
                let content = File::open(&path)?.chain(io::repeat(0)).take(metadata.len());
                tar.append_data(&mut header, &name, content)?;
                read.push((path.clone(), version(&metadata)));
            }
            Ok(())
        };
        add().map_err(at(&path))?;
    }
    tar.into_inner()?.finish()?.flush()?;
    let has_changed = |(path, before): &(PathBuf, _)| {
        fs::metadata(path).map(|it| version(&it)).ok() != Some(*before)
    };
    Ok(read.into_iter().find(has_changed).map(|it| it.0))
}

/// Writes an archive without any entry.
pub fn pack_nothing(out: impl Write) -> io::Result<()> {
    let tar = Builder::new(GzEncoder::new(out, Compression::fast()));
    tar.into_inner()?.finish()?.flush()
}

/// Copies the output of `docker save` without its times, so that the same image gives the same bytes.
pub fn repack(source: impl Read, out: impl Write) -> io::Result<()> {
    let mut tar = Builder::new(GzEncoder::new(out, Compression::fast()));
    let mut source = Archive::new(crate::layer::decompress(source)?);
    for entry in source.entries()? {
        let entry = entry?;
        let (mut header, path) = (Header::new_gnu(), entry.path()?.into_owned());
        header.set_entry_type(entry.header().entry_type());
        header.set_size(entry.size());
        header.set_mode(0o644);
        header.set_uid(0);
        header.set_gid(0);
        match entry.link_name()?.map(|it| it.into_owned()) {
            Some(target) => tar.append_link(&mut header, path, target)?,
            None => tar.append_data(&mut header, path, entry)?,
        }
    }
    // This spares the writer of a pipe its SIGPIPE.
    io::copy(&mut source.into_inner(), &mut io::sink())?;
    tar.into_inner()?.finish()?.flush()
}

/// Unpacks into `dir`, which changes only once all has arrived. A file keeps the owner of the one that it replaces, and
/// a new one gets its directory's. `rename` is the name for the archive's top.
pub fn unpack(
    source: impl Read,
    dir: &Path,
    rename: Option<&Path>,
    links: Links,
) -> io::Result<()> {
    let staging = tempfile::Builder::new().prefix(STAGING).tempdir_in(dir);
    let staging = staging.map_err(|error| at(dir)(error.kind().into()))?;
    let mut archive = Archive::new(GzDecoder::new(source));
    archive.unpack(staging.path()).map_err(|error| {
        match error.get_ref().and_then(|it| it.source()) {
            Some(cause) => io::Error::new(error.kind(), cause.to_string()),
            None => error,
        }
    })?;
    // The checksum at its end tells a complete archive from one that was cut between two entries.
    io::copy(&mut archive.into_inner(), &mut io::sink())?;
    rustix::fs::syncfs(File::open(staging.path())?)?;
    for entry in fs::read_dir(staging.path())? {
        let entry = entry?;
        let name = rename.map_or_else(|| entry.file_name().into(), Path::to_owned);
        merge(&entry.path(), &dir.join(name), links)?;
    }
    Ok(())
}

fn merge(from: &Path, to: &Path, links: Links) -> io::Result<()> {
    let new = fs::symlink_metadata(from)?;
    let to = &match links {
        Links::Follow if !new.is_symlink() => follow(to).map_err(at(to))?,
        _ => to.to_owned(),
    };
    let old = fs::symlink_metadata(to);
    if new.is_dir() && old.as_ref().is_ok_and(Metadata::is_dir) {
        let mut entries = fs::read_dir(from)?;
        return entries.try_for_each(|it| {
            it.and_then(|it| merge(&it.path(), &to.join(it.file_name()), links))
        });
    }
    if rustix::process::geteuid().is_root() {
        let owner = old.or_else(|_| fs::metadata(to.with_file_name("")));
        give(from, &owner.map_err(at(to))?)?;
    }
    place(from, to).map_err(at(to))
}

/// The end of the symbolic links that begin at `path`. It need not exist.
fn follow(path: &Path) -> io::Result<PathBuf> {
    let mut path = path.to_owned();
    for _ in 0..MAX_LINKS {
        let Ok(target) = fs::read_link(&path) else {
            return Ok(path);
        };
        path = path.with_file_name("").join(target).components().collect();
        // The copy would take the place of one such as /dev/null.
        if fs::metadata(&path).is_ok_and(|it| !it.is_file() && !it.is_dir()) {
            return Err(io::Error::other("it is a link to a device, pipe or socket"));
        }
    }
    Err(rustix::io::Errno::LOOP.into())
}

/// Renames an entry, or copies it if `to` lies in another mount or is one.
fn place(from: &Path, to: &Path) -> io::Result<()> {
    let is_mount = |it: &io::Error| {
        matches!(
            it.kind(),
            io::ErrorKind::CrossesDevices | io::ErrorKind::ResourceBusy
        )
    };
    match fs::rename(from, to) {
        Err(error) if is_mount(&error) => {}
        renamed => return renamed,
    }
    let (new, beside) = (fs::symlink_metadata(from)?, to.with_file_name(STAGING));
    let own = |path| lchown(path, Some(new.uid()), Some(new.gid()));
    if new.is_dir() {
        fs::create_dir(to).and_then(|()| own(to))?;
        fs::set_permissions(to, new.permissions())?;
        return fs::read_dir(from)?
            .try_for_each(|it| it.and_then(|it| place(&it.path(), &to.join(it.file_name()))));
    }
    // An interrupted copy may have left it, or the instance may have made it a link.
    let _ = fs::remove_file(&beside);
    let copied = match new.is_symlink() {
        true => std::os::unix::fs::symlink(fs::read_link(from)?, &beside),
        false => File::create_new(&beside).and_then(|mut file| {
            file.set_permissions(new.permissions())?;
            io::copy(&mut File::open(from)?, &mut file)?;
            file.sync_all()
        }),
    };
    let placed = copied
        .and_then(|()| own(&beside))
        .and_then(|()| fs::rename(&beside, to));
    match placed.inspect_err(|_| _ = fs::remove_file(&beside)) {
        // A file that is mounted can only be overwritten.
        Err(error) if is_mount(&error) => {
            fs::copy(from, to).and_then(|_| File::open(to)?.sync_all())
        }
        placed => placed,
    }
}

fn give(path: &Path, owner: &Metadata) -> io::Result<()> {
    lchown(path, Some(owner.uid()), Some(owner.gid()))?;
    match fs::symlink_metadata(path)?.is_dir() {
        true => fs::read_dir(path)?.try_for_each(|it| give(&it?.path(), owner)),
        false => Ok(()),
    }
}
