//! Transfers from a repository's endpoints: fallback from one to the next, resumption, and back-off on HTTP 429.

use std::{
    fs::{self, File},
    hash::{BuildHasher, RandomState},
    io::Write,
    path::Path,
    sync::{
        OnceLock,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    thread,
    time::{Duration, Instant},
};

use futures::StreamExt;
use oci_client::client::BlobResponse;
use tokio::runtime::{self, Runtime};

use super::{Event, endpoint::Endpoint};
use crate::{
    digest::{Digest, DigestReader},
    disk::Disk,
    error::{Error, ErrorKind, PathContext},
    reference::Reference,
    request::Login,
    settings::Settings,
};

/// The shortest waits between attempts under a rate limit. After the last, the driver's own back-off takes over.
const BACKOFF_SECONDS: [u64; 8] = [1, 2, 4, 8, 16, 32, 60, 60];
/// The time that an endpoint gets for a tag whose last image is stored.
const TAG_CHECK_TIMEOUT: Duration = Duration::from_secs(10);
/// A whole manifest may take this many times the timeout of a silent connection.
const MANIFEST_TIMEOUT_FACTOR: u32 = 4;
/// Attempts in a row that may end without new bytes.
const MAX_FRUITLESS_ATTEMPTS: u32 = 2;

/// A blob and the file that it goes to.
pub(super) struct Download<'a> {
    pub(super) digest: &'a Digest,
    pub(super) size: u64,
    pub(super) path: &'a Path,
    pub(super) disk: &'a Disk,
    /// Gets the file's length.
    pub(super) progress: &'a dyn Fn(u64),
}

impl Download<'_> {
    pub(super) fn length(&self) -> u64 {
        fs::metadata(self.path).map_or(0, |file| file.len())
    }
}

pub(super) struct Registry<'a> {
    endpoints: Vec<Endpoint<'a>>,
    runtime: Runtime,
    timeout: Duration,
    /// The index of the endpoint that answered last, so that a dead mirror costs one timeout.
    preferred: AtomicUsize,
    accepted_login: OnceLock<Login>,
    is_cancelled: AtomicBool,
}

impl<'a> Registry<'a> {
    pub(super) fn new(
        settings: &'a Settings,
        reference: &'a Reference,
        logins: &[Login],
    ) -> Result<Self, Error> {
        // It fails only if a provider is installed already.
        let _ = rustls::crypto::ring::default_provider().install_default();
        let mut builder = runtime::Builder::new_multi_thread();
        let runtime = builder.worker_threads(1).enable_all().build();
        Ok(Self {
            endpoints: Endpoint::all(settings, reference, logins)?,
            runtime: runtime.map_err(|error| Error::new(ErrorKind::Io, error))?,
            timeout: Duration::from_secs(settings.timeout_seconds.into()),
            preferred: AtomicUsize::new(0),
            accepted_login: OnceLock::new(),
            is_cancelled: AtomicBool::new(false),
        })
    }

    /// Ends without waiting for a name look-up that has timed out.
    pub(super) fn close(self) {
        self.runtime.shutdown_background();
    }

    /// The login with which any part of the image came; `None` if all of it is public.
    pub(super) fn accepted_login(&self) -> Option<Login> {
        self.accepted_login.get().cloned()
    }

    /// While it is set, transfers end at their next step.
    pub(super) fn cancellation(&self) -> &AtomicBool {
        &self.is_cancelled
    }

    pub(super) fn ensure_wanted(&self) -> Result<(), Error> {
        match self.is_cancelled.load(Relaxed) {
            true => Err(Error::new(ErrorKind::Io, "another layer has failed")),
            false => Ok(()),
        }
    }

    /// The manifest with this digest, or else that of the tag.
    pub(super) fn manifest(&self, digest: Option<&Digest>) -> Result<Vec<u8>, Error> {
        let timeout = self.timeout * MANIFEST_TIMEOUT_FACTOR;
        self.with_backoff(|| self.manifest_within(digest, timeout))
    }

    /// The tag's manifest, in one short attempt per endpoint.
    pub(super) fn check_tag(&self) -> Result<Vec<u8>, Error> {
        self.manifest_within(None, TAG_CHECK_TIMEOUT.min(self.timeout))
    }

    fn manifest_within(&self, digest: Option<&Digest>, limit: Duration) -> Result<Vec<u8>, Error> {
        self.first_success(|endpoint| {
            let request = async { tokio::time::timeout(limit, endpoint.manifest(digest)).await };
            self.runtime.block_on(request).unwrap_or_else(|_| {
                let problem = format!("is unreachable: no answer in {} s", limit.as_secs());
                Err(endpoint.error(ErrorKind::Unreachable, problem))
            })
        })
    }

    /// Completes the file and verifies it. It goes on after a break for as long as attempts bring new bytes.
    pub(super) fn download(&self, download: &Download<'_>) -> Result<(), Error> {
        let attempt =
            || self.first_success(|it| self.runtime.block_on(self.transfer(it, download)));
        let (mut longest, mut fruitless) = (download.length(), 0);
        loop {
            let Err(error) = self.with_backoff(attempt) else {
                return Ok(());
            };
            let length = download.length();
            fruitless = if length > longest { 0 } else { fruitless + 1 };
            longest = longest.max(length);
            let is_worth_it = matches!(
                error.kind,
                ErrorKind::Unreachable | ErrorKind::Corrupt | ErrorKind::Denied
            );
            if !is_worth_it || fruitless == MAX_FRUITLESS_ATTEMPTS {
                return Err(error);
            }
        }
    }

    async fn transfer(&self, endpoint: &Endpoint<'_>, blob: &Download<'_>) -> Result<(), Error> {
        let path = blob.path;
        let file = File::options().create(true).append(true).open(path);
        let file = file.at(path)?;
        let result = self.append(endpoint, blob, &file).await.and_then(|()| {
            let content = DigestReader::new(File::open(path).at(path)?);
            let found = content.finish(u64::MAX).at(path)?;
            if found == *blob.digest {
                return Ok(());
            }
            let problem = format!("sent content with a wrong digest: {found}");
            Err(endpoint.error(ErrorKind::Corrupt, problem))
        });
        if matches!(&result, Err(error) if error.kind == ErrorKind::Corrupt) {
            file.set_len(0).at(path)?;
        }
        result
    }

    /// Writes no more than the size that the manifest states.
    async fn append(
        &self,
        endpoint: &Endpoint<'_>,
        blob: &Download<'_>,
        mut file: &File,
    ) -> Result<(), Error> {
        let mut length = blob.length();
        if length >= blob.size {
            return Ok(());
        }
        blob.disk.require(blob.size - length)?;
        let mut stream = match endpoint.blob(blob.digest, length).await? {
            BlobResponse::Partial(stream) => stream,
            BlobResponse::Full(stream) => {
                file.set_len(0).at(blob.path)?;
                length = 0;
                stream
            }
        };
        while length < blob.size
            && let Some(chunk) = stream.next().await
        {
            self.ensure_wanted()?;
            let chunk = chunk.map_err(|error| endpoint.interrupted(&error))?;
            let missing = usize::try_from(blob.size - length).unwrap_or(usize::MAX);
            let chunk = &chunk[..chunk.len().min(missing)];
            blob.disk.require(chunk.len() as u64)?;
            file.write_all(chunk).at(blob.path)?;
            length += chunk.len() as u64;
            (blob.progress)(length);
        }
        Ok(())
    }

    /// Tries each endpoint. The error is that of the registry itself, followed by the others'.
    fn first_success<T>(
        &self,
        attempt: impl Fn(&Endpoint<'_>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let (first, count) = (self.preferred.load(Relaxed), self.endpoints.len());
        let mut errors = Vec::new();
        for index in (first..count).chain(0..first) {
            self.ensure_wanted()?;
            let endpoint = &self.endpoints[index];
            match attempt(endpoint) {
                Ok(value) => {
                    self.preferred.store(index, Relaxed);
                    if let Some(login) = &endpoint.login {
                        self.accepted_login.get_or_init(|| login.clone());
                    }
                    return Ok(value);
                }
                Err(error) if error.kind == ErrorKind::DiskFull => return Err(error),
                Err(error) => {
                    endpoint.reset();
                    errors.push((index, error));
                }
            }
        }
        errors.sort_by_key(|(index, _)| count - index);
        errors.dedup_by(|a, b| a.1 == b.1);
        let messages: Vec<_> = errors.iter().map(|(_, it)| it.message.as_str()).collect();
        let kind = errors.first().map_or(ErrorKind::Io, |(_, it)| it.kind);
        Err(Error::new(kind, messages.join("; ")))
    }

    fn with_backoff<T>(&self, attempt: impl Fn() -> Result<T, Error>) -> Result<T, Error> {
        for seconds in BACKOFF_SECONDS {
            let error = match attempt() {
                Err(error) if error.kind == ErrorKind::RateLimited => error,
                result => return result,
            };
            let own = self.endpoints.last().map(|it| it.retry_after.remaining());
            let shortest = Duration::from_secs(seconds).max(own.unwrap_or_default());
            // Up to half as long again, so that the sites of a wave do not ask in step.
            let wait =
                shortest.mul_f64(1.0 + (RandomState::new().hash_one(0) % 512) as f64 / 1024.0);
            Event::Progress(format!("waiting {} s: {error}", wait.as_secs())).send();
            let end = Instant::now() + wait;
            while let Some(left) = end.checked_duration_since(Instant::now()) {
                self.ensure_wanted()?;
                thread::sleep(left.min(Duration::from_secs(1)));
            }
        }
        attempt()
    }
}
