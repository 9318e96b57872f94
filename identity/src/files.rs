//! Credential files and their crash-safe replacement.
//!
//! ```text
//!  DIR/tls.crt  own certificate, then whoever signed it for the authority
//!  DIR/tls.key  mode 0600
//!  DIR/ca.crt   the authorities that count, the one that signs first
//! ```
//!
//! All new files are on disk before the first old one is replaced. The certificate is renamed first and the key last. A
//! crash in between leaves the key in its temporary file, and [`mend`] completes the rename.

use std::{
    fs::{self, OpenOptions},
    io::{self, Write},
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
};

use rustls::sign::CertifiedKey;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, pem, pem::PemObject};
use weft_atomic_file::{AtomicFile, Fsync, Mode, StagedFile};

use super::{
    certificate::provider,
    error::{IdentityError, file_error},
};

const CHAIN: &str = "tls.crt";
const KEY: &str = "tls.key";
const AUTHORITIES: &str = "ca.crt";

/// A holder's files, PEM.
#[derive(Clone, PartialEq, Eq)]
pub struct Files {
    /// The certificate, followed by its intermediates.
    pub chain: Vec<u8>,
    pub key: Vec<u8>,
    /// The trusted CAs.
    pub authorities: Vec<u8>,
}

impl std::fmt::Debug for Files {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Files").finish_non_exhaustive()
    }
}

impl Files {
    pub(super) fn read(dir: &Path) -> Result<Self, IdentityError> {
        let read = |name: &str| {
            let path = dir.join(name);
            fs::read(&path).map_err(|error| file_error(&path, pem::Error::Io(error)))
        };
        let chain = read(CHAIN)?;
        check_key_mode(&dir.join(KEY))?;
        Ok(Self {
            chain,
            key: read(KEY)?,
            authorities: read(AUTHORITIES)?,
        })
    }

    /// Writes them into `dir`, which is made where it is missing; none of them may exist.
    ///
    /// # Errors
    /// When one exists or cannot be written.
    pub fn create(&self, dir: &Path) -> Result<(), IdentityError> {
        fs::create_dir_all(dir).map_err(|error| unwritten(dir, error))?;
        let new = |(name, content, mode): (&str, &[u8], u32)| {
            let path = dir.join(name);
            write_new(&path, content, mode).map_err(|error| unwritten(&path, error))
        };
        self.each().into_iter().try_for_each(new)
    }

    /// Replaces the files in `dir`.
    ///
    /// # Errors
    /// When one cannot be written: none has been replaced then.
    pub fn replace(&self, dir: &Path) -> Result<(), IdentityError> {
        let mut written = Vec::new();
        for (name, content, mode) in self.each() {
            let path = dir.join(name);
            match write_beside(path.clone(), content, mode) {
                Ok(fresh) => written.push(fresh),
                Err(error) => {
                    written.iter().for_each(StagedFile::discard);
                    return Err(unwritten(&path, error));
                }
            }
        }
        written.into_iter().try_for_each(|fresh| {
            let path = fresh.destination();
            fresh.put().map_err(|error| unwritten(path, error))
        })
    }

    /// The files in replacement order.
    fn each(&self) -> [(&str, &[u8], u32); 3] {
        [
            (AUTHORITIES, &self.authorities, 0o644),
            (CHAIN, &self.chain, 0o644),
            (KEY, &self.key, 0o600),
        ]
    }
}

/// The first credential file that already exists in `dir`.
#[must_use]
pub fn existing(dir: &Path) -> Option<PathBuf> {
    let paths = [CHAIN, KEY, AUTHORITIES].map(|name| dir.join(name));
    paths.into_iter().find(|path| path.exists())
}

/// Completes a [`Files::replace`] that crashed between the certificate and the key.
pub(super) fn mend(dir: &Path) -> Result<(), IdentityError> {
    let (key, beside) = (dir.join(KEY), beside(&dir.join(KEY)));
    if !beside.exists() || fits(dir, &key) || !fits(dir, &beside) {
        return Ok(());
    }
    check_key_mode(&beside)?;
    let fresh = AtomicFile::new(&key, Fsync::All)
        .staged_at(beside)
        .assume_staged();
    fresh.put().map_err(|error| unwritten(&key, error))
}

/// Whether the key in a file is that of the certificate in `dir`.
fn fits(dir: &Path, key: &Path) -> bool {
    let chain = CertificateDer::pem_file_iter(dir.join(CHAIN)).and_then(Iterator::collect);
    let (Ok(chain), Ok(key)) = (chain, PrivateKeyDer::from_pem_file(key)) else {
        return false;
    };
    CertifiedKey::from_der(chain, key, &provider()).is_ok()
}

fn unwritten(path: &Path, source: io::Error) -> IdentityError {
    IdentityError::Write {
        path: path.display().to_string(),
        source,
    }
}

/// Writes a file that must not exist.
///
/// # Errors
/// When it exists or cannot be written.
pub fn write_new(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    let mut options = OpenOptions::new();
    options.write(true).create_new(true).mode(mode);
    let mut file = options.open(path)?;
    file.write_all(content)?;
    file.sync_all()
}

fn beside(path: &Path) -> PathBuf {
    path.with_added_extension("new")
}

/// Stages a replacement for `path` on the same file system.
///
/// # Errors
/// When it cannot be written.
pub fn write_beside(path: PathBuf, content: &[u8], mode: u32) -> io::Result<StagedFile> {
    let staged = beside(&path);
    let file = AtomicFile::new(path, Fsync::All).staged_at(staged);
    file.mode(Mode::Masked(mode)).stage(content)
}

pub(crate) fn check_key_mode(path: &Path) -> Result<(), IdentityError> {
    use std::os::unix::fs::PermissionsExt;
    let Ok(metadata) = fs::metadata(path) else {
        return Ok(()); // The read that follows names the error.
    };
    let mode = metadata.permissions().mode() & 0o777;
    if mode & 0o077 == 0 {
        Ok(())
    } else {
        Err(IdentityError::KeyMode {
            path: path.display().to_string(),
            mode,
        })
    }
}

#[cfg(test)]
mod tests {
    use weft_testkit::authority::Authority;

    use super::*;
    use crate::Credentials;

    fn files(authority: &Authority) -> Files {
        let (chain, key) = authority.issue_pem("agent/edge");
        Files {
            chain: chain.into(),
            key: key.into(),
            authorities: authority.certificate.clone().into(),
        }
    }

    #[test]
    fn a_crash_between_the_certificate_and_its_key_is_mended() {
        let (authority, dir) = (Authority::new(), tempfile::tempdir().unwrap());
        let dir = dir.path();
        files(&authority).create(dir).unwrap();
        let next = files(&authority);
        // Simulate a crash: the certificate is replaced, the key only staged.
        let _key = write_beside(dir.join(KEY), &next.key, 0o600).unwrap();
        fs::write(dir.join(CHAIN), &next.chain).unwrap();
        Credentials::load(dir).unwrap();
        assert!(Files::read(dir).unwrap() == next);
        // A staged key that does not match, or is not needed, is left alone.
        let _key = write_beside(dir.join(KEY), &files(&authority).key, 0o600).unwrap();
        Credentials::load(dir).unwrap();
        assert!(Files::read(dir).unwrap() == next);
    }

    #[test]
    fn files_are_made_once_and_only_their_owner_reads_the_key() {
        use std::os::unix::fs::PermissionsExt;
        let (authority, dir) = (Authority::new(), tempfile::tempdir().unwrap());
        let dir = dir.path().join("edge");
        let made = files(&authority);
        assert_eq!(existing(&dir), None);
        made.create(&dir).unwrap();
        let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
        assert_eq!(mode(&dir.join(KEY)), 0o600);
        assert!(existing(&dir).is_some());
        let again = files(&authority).create(&dir);
        assert!(matches!(again, Err(IdentityError::Write { .. })));
        assert!(Files::read(&dir).unwrap() == made);
    }
}
