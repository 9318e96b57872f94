//! A lead's environment, which the simulation replaces: disk, network, wall clock and threads.
//!
//! ```text
//!                          production           simulation
//!  World --+-- Storage     a local directory    a simulated disk
//!          +-- Wire        HTTP/2 over TLS      a simulated network
//!          +-- Clock       the system clock     a clock that jumps
//!          '-- WorkerPool  blocking threads     inline
//! ```
//!
//! Timers and the monotonic clock are tokio's, which the simulation pauses. The same redb pages and HTTP requests cross
//! these interfaces in production and in the simulation.

use std::{
    fmt,
    fs::{self, File, Permissions},
    io,
    net::SocketAddr,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    sync::Arc,
    time::{SystemTime, UNIX_EPOCH},
};

use bytes::Bytes;
use http::{Request, StatusCode};
use redb::{Builder, Database, backends::FileBackend};
use tokio::sync::oneshot;

use crate::{
    disk::{
        DiskError,
        failure::Flaw,
        header::examine,
        space::Space,
        storage::{FILE, Storage},
    },
    type_config::Boxed,
};

/// The transport error of a request that got no response.
pub type DialError = Box<dyn std::error::Error + Send + Sync>;

/// The transport to the other leads.
pub trait Wire: fmt::Debug + Send + Sync {
    /// Sends a request to lead `name` and reads the whole response.
    fn exchange(
        &self,
        name: &str,
        address: SocketAddr,
        request: Request<Bytes>,
    ) -> Boxed<'_, Result<(StatusCode, Bytes), DialError>>;
}

/// The wall clock, in milliseconds since the Unix epoch.
#[derive(Clone)]
pub struct Clock(Arc<dyn Fn() -> u64 + Send + Sync>);

impl Clock {
    pub fn new(now_ms: impl Fn() -> u64 + Send + Sync + 'static) -> Self {
        Self(Arc::new(now_ms))
    }

    pub fn now_ms(&self) -> u64 {
        (self.0)()
    }
}

impl Default for Clock {
    /// The system clock.
    fn default() -> Self {
        Self::new(|| {
            let since = SystemTime::now().duration_since(UNIX_EPOCH);
            since.map_or(0, |since| {
                u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
            })
        })
    }
}

impl fmt::Debug for Clock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Clock").field(&self.now_ms()).finish()
    }
}

/// A job for the [`WorkerPool`].
pub type Work = Box<dyn FnOnce() + Send>;

/// Runs long computations without blocking the handling of requests.
#[derive(Clone)]
pub struct WorkerPool(Arc<dyn Fn(Work) -> Boxed<'static, ()> + Send + Sync>);

impl WorkerPool {
    pub fn new(run: impl Fn(Work) -> Boxed<'static, ()> + Send + Sync + 'static) -> Self {
        Self(Arc::new(run))
    }

    /// Runs each job inline and blocks until it is done, which keeps scheduling deterministic.
    #[must_use]
    pub fn in_turn() -> Self {
        Self::new(|work| {
            work();
            Box::pin(async {})
        })
    }

    /// Runs `work` and returns its result, or `None` if it panicked.
    pub async fn work<R: Send + 'static>(
        &self,
        work: impl FnOnce() -> R + Send + 'static,
    ) -> Option<R> {
        let (reply, result) = oneshot::channel();
        let work = Box::new(move || {
            // The caller may have stopped waiting.
            let _ = reply.send(work());
        });
        (self.0)(work).await;
        result.await.ok()
    }
}

impl Default for WorkerPool {
    /// Uses tokio's blocking threads.
    fn default() -> Self {
        Self::new(|work| {
            Box::pin(async {
                // A job that panics drops its reply channel, which tells the caller.
                let _ = tokio::task::spawn_blocking(work).await;
            })
        })
    }
}

impl fmt::Debug for WorkerPool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WorkerPool").finish_non_exhaustive()
    }
}

#[derive(Clone, Debug)]
pub struct World {
    pub storage: Arc<dyn Storage>,
    pub wire: Arc<dyn Wire>,
    pub clock: Clock,
    pub aside: WorkerPool,
}

/// A local directory that holds `lead.redb`.
#[derive(Clone, Debug)]
pub struct DataDir(pub PathBuf);

impl fmt::Display for DataDir {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.display().fmt(f)
    }
}

/// Creates an empty database atomically, so a file with the final name was once complete.
fn make(dir: &Path, builder: &Builder) -> Result<(), DiskError> {
    let early = dir.join(format!("{FILE}.new"));
    let made = || {
        if early.exists() {
            fs::remove_file(&early)?;
        }
        Ok(early.clone())
    };
    let early = made().map_err(DiskError::Folder)?;
    drop(builder.create(&early)?);
    let named = fs::rename(early, dir.join(FILE)).and_then(|()| File::open(dir)?.sync_all());
    named.map_err(DiskError::Folder)
}

impl Storage for DataDir {
    fn open(&self, builder: &Builder) -> Result<Database, DiskError> {
        fs::create_dir_all(&self.0).map_err(DiskError::Folder)?;
        let path = self.0.join(FILE);
        if !path.exists() {
            make(&self.0, builder)?;
        }
        let open = || {
            let file = File::options().read(true).write(true).open(path)?;
            // Goals contain secrets.
            file.set_permissions(Permissions::from_mode(0o600))?;
            // If another process holds the lock, redb reports that below.
            let looked_at = file.try_lock().is_ok().then(|| file.try_clone());
            Ok((looked_at.transpose()?, file.metadata()?.len(), file))
        };
        let (looked_at, length, file) = open().map_err(redb::StorageError::Io)?;
        if length == 0 {
            return Err(Flaw::database("an empty file").into());
        }
        if let Some(file) = looked_at {
            examine(Arc::new(FileBackend::new(file)?), builder)?;
        }
        Ok(builder.create_with_backend(FileBackend::new(file)?)?)
    }

    fn run(&self, work: Box<dyn FnOnce() + Send>) -> Boxed<'static, ()> {
        Box::pin(async {
            // A job that panics drops its reply channel, which tells the caller.
            let _ = tokio::task::spawn_blocking(work).await;
        })
    }

    fn folder(&self) -> Option<&Path> {
        Some(&self.0)
    }

    fn space(&self) -> io::Result<Space> {
        // The directory may not exist yet, so use its nearest existing ancestor.
        let here = |path: &&Path| path.exists();
        let found = self.0.ancestors().find(here).unwrap_or(Path::new("."));
        let stat = rustix::fs::statvfs(found)?;
        Ok(Space {
            free: stat.f_bavail.saturating_mul(stat.f_frsize),
            total: stat.f_blocks.saturating_mul(stat.f_frsize),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_database_is_its_owner_s_alone() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(FILE);
        let folder = DataDir(dir.path().to_owned());
        for _ in 0..2 {
            drop(folder.open(&Builder::new()).unwrap());
            let mode = fs::metadata(&path).unwrap().permissions().mode();
            assert_eq!(mode & 0o777, 0o600);
            // The mode that an earlier version used.
            fs::set_permissions(&path, Permissions::from_mode(0o644)).unwrap();
        }
    }
}
