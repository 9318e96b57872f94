//! Replaces a file atomically: the content is staged beside it and then renamed, so a reader sees the old or the new.
//!
//! The staged file has a fixed name, so the next write replaces one that a crash left. Writers of one file must
//! therefore take turns. The old file's mode and owner are not inherited.
#![forbid(unsafe_code)]

use std::{
    fs::{self, File, Permissions},
    io::{self, Write},
    os::unix::fs::{OpenOptionsExt, PermissionsExt},
    path::{Path, PathBuf},
};

/// The part of a replacement that is synced to disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fsync {
    /// A power failure may leave the file empty.
    Nothing,
    /// A power failure leaves the old content or the new.
    Content,
    /// The directory too: a power failure leaves the new content.
    All,
}

#[derive(Clone, Copy, Debug)]
pub enum Mode {
    /// Reduced by the umask.
    Masked(u32),
    Exact(u32),
}

#[derive(Debug)]
#[must_use]
pub struct AtomicFile {
    path: PathBuf,
    staged: PathBuf,
    fsync: Fsync,
    mode: Option<Mode>,
}

impl AtomicFile {
    /// By default the content is staged as `.NAME.new`, with the mode of [`File::create`].
    pub fn new(path: impl Into<PathBuf>, fsync: Fsync) -> Self {
        let path: PathBuf = path.into();
        let name = path.file_name().unwrap_or_default().display();
        Self {
            staged: path.with_file_name(format!(".{name}.new")),
            path,
            fsync,
            mode: None,
        }
    }

    /// `staged` must be on the same file system.
    pub fn staged_at(self, staged: PathBuf) -> Self {
        Self { staged, ..self }
    }

    pub fn mode(mut self, mode: Mode) -> Self {
        self.mode = Some(mode);
        self
    }

    /// Replaces the file. A failure leaves no staged file behind.
    pub fn write(self, content: &[u8]) -> io::Result<()> {
        let staged = self.stage(content)?;
        staged.put().inspect_err(|_| staged.discard())
    }

    /// Writes the content without replacing the file yet.
    pub fn stage(self, content: &[u8]) -> io::Result<StagedFile> {
        let written = self.fill(self.create()?, content);
        let staged = self.assume_staged();
        written.inspect_err(|_| staged.discard())?;
        Ok(staged)
    }

    /// Takes over content that is staged already, such as before a crash.
    pub fn assume_staged(self) -> StagedFile {
        StagedFile(self)
    }

    fn create(&self) -> io::Result<File> {
        let Some(Mode::Masked(mode) | Mode::Exact(mode)) = self.mode else {
            return File::create(&self.staged);
        };
        // A file left by a crash may have another mode.
        match fs::remove_file(&self.staged) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let mut options = File::options();
        options.write(true).create_new(true).mode(mode);
        options.open(&self.staged)
    }

    fn fill(&self, mut file: File, content: &[u8]) -> io::Result<()> {
        file.write_all(content)?;
        if let Some(Mode::Exact(mode)) = self.mode {
            file.set_permissions(Permissions::from_mode(mode))?;
        }
        match self.fsync {
            Fsync::Nothing => Ok(()),
            Fsync::Content => file.sync_data(),
            Fsync::All => file.sync_all(),
        }
    }
}

/// Content that is written but not yet renamed. It stays on disk when this is dropped.
#[derive(Debug)]
pub struct StagedFile(AtomicFile);

impl StagedFile {
    pub fn destination(&self) -> &Path {
        &self.0.path
    }

    /// Replaces the destination.
    pub fn put(&self) -> io::Result<()> {
        fs::rename(&self.0.staged, &self.0.path)?;
        if self.0.fsync == Fsync::All {
            File::open(self.0.path.with_file_name("."))?.sync_all()?;
        }
        Ok(())
    }

    pub fn discard(&self) {
        // The next write replaces a leftover file.
        let _ = fs::remove_file(&self.0.staged);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leftover_passes_on_neither_its_content_nor_its_mode() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        let file = |mode| AtomicFile::new(&path, Fsync::All).mode(mode);
        for (mode, bits) in [(Mode::Masked(0o600), 0o600), (Mode::Exact(0o666), 0o666)] {
            file(Mode::Exact(0o777)).stage(b"leftover").unwrap();
            file(mode).write(b"new").unwrap();
            assert_eq!(fs::read(&path).unwrap(), b"new");
            assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, bits);
        }
    }

    #[test]
    fn a_failed_write_leaves_nothing_behind() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("folder");
        fs::create_dir(&path).unwrap();
        AtomicFile::new(path, Fsync::All).write(b"x").unwrap_err();
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 1);
    }
}
