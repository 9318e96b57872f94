//! The steps of a pull: resolve the reference, lease the layers, fetch those that are missing, record the image.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    sync::{
        Mutex, OnceLock, PoisonError,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    thread,
    time::Duration,
};

use control_model::image::ResolvedImage;

use super::{
    Event, PullJob,
    registry::{Download, Registry},
};
use crate::{
    digest::Digest,
    disk::{Disk, format_size},
    error::{Error, ErrorKind, PathContext},
    manifest::{Descriptor, Layer, Manifest, Source},
    reference::Reference,
    request::Login,
    store::{Image, LockedDir, Origin, Prune, Record, Tagging},
};

/// Docker's number of concurrent downloads.
const PARALLEL_LAYERS: usize = 3;
/// The interval of looks at a layer that another process fetches.
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(super) fn pull(job: &PullJob) -> Result<Image, Error> {
    if let Some(image) = job.store.acquire(&job.holder, &job.request)? {
        return Ok(image);
    }
    let reference = job.request.reference()?;
    let mut logins = job.request.logins(&reference)?;
    // Without it a stored or public image still starts.
    let of_helper = super::helper::login(&job.settings, &reference.registry);
    logins.extend(of_helper.clone().ok().flatten());
    let puller = Puller {
        job,
        reference: &reference,
        logins: &logins,
        registry: Registry::new(&job.settings, &reference, &logins)?,
        disk: job.store.disk(&job.settings),
    };
    let outcome = puller.run();
    puller.registry.close();
    outcome.map_err(|error| match &job.request.pinned {
        Some(pinned) if pinned.is_loaded => error.context(format!(
            "{} was loaded on another host: run weft image load on this one too",
            pinned.digest
        )),
        _ => match of_helper {
            Err(problem) => error.context(problem),
            Ok(_) => error,
        },
    })
}

struct Puller<'a> {
    job: &'a PullJob,
    reference: &'a Reference,
    logins: &'a [Login],
    registry: Registry<'a>,
    disk: Disk,
}

impl Puller<'_> {
    fn run(&self) -> Result<Image, Error> {
        let stored = match self.reference.digest {
            Some(_) => None,
            None => self.job.store.stored_tag(self.reference, self.logins)?,
        };
        let root = match &stored {
            None => self.registry.manifest(self.reference.digest.as_ref())?,
            Some(stored) => match self.registry.check_tag() {
                Err(error) if is_outage(&error) => {
                    let image = &self.job.request.image;
                    tracing::warn!(
                        image,
                        %error,
                        help = "the image may be old: once the registry answers, run weft restart if the tag has moved",
                        "the registry is unavailable: using the locally cached image for this tag"
                    );
                    let mut image = self.acquire(stored)?.ok_or(error)?;
                    image.resolved.is_stale = true;
                    return Ok(image);
                }
                root => root?,
            },
        };
        let digest = Digest::of(&root);
        if stored.as_ref() == Some(&digest)
            && let Some(image) = self.acquire(&digest)?
        {
            return Ok(image);
        }
        let PullJob { store, holder, .. } = self.job;
        let source = Documents {
            puller: self,
            digest: &digest,
        };
        let manifest = self.with_room(|| Manifest::resolve(&root, &source))?;
        let record = || {
            let origin = Origin::Registry(self.registry.accepted_login());
            Record::new(self.reference, &digest, &manifest, &origin)
        };
        self.with_room(|| store.lease(holder, &record()))?;
        if let Err(error) = store.collect(&self.job.settings) {
            tracing::warn!(
                %error,
                help = "they remain on this host; look for a mount inside their folder, or a read-only disk",
                "failed to delete unused container images"
            );
        }
        if let Err(error) = self.with_room(|| self.fetch_layers(&manifest.layers)) {
            if !is_resumable(&error) {
                for layer in &manifest.layers {
                    drop(LockedDir::try_open(&store.download_dir(&layer.diff_id)));
                }
                store.abandon(holder, &record())?;
            }
            return Err(error);
        }
        let tagging = match &self.reference.digest {
            None => Tagging::Move,
            Some(_) if self.job.request.image.contains('@') => Tagging::Never,
            Some(_) => Tagging::IfAbsent,
        };
        store.commit(&record(), &self.reference.tag, tagging)?;
        let vanished = || Error::new(ErrorKind::Io, "its layers were removed during the pull");
        self.acquire(&digest)?.ok_or_else(vanished)
    }

    fn acquire(&self, digest: &Digest) -> Result<Option<Image>, Error> {
        let PullJob { store, holder, .. } = self.job;
        store.acquire_digest(holder, self.reference, digest, self.logins)
    }

    /// On a full disk, removes all unused pulled images and repeats the step.
    fn with_room<T>(&self, step: impl Fn() -> Result<T, Error>) -> Result<T, Error> {
        match step() {
            Err(error) if error.kind == ErrorKind::DiskFull => {
                match self.job.store.prune(&Prune::Pulled)?.layers {
                    0 => Err(error),
                    _ => step(),
                }
            }
            result => result,
        }
    }

    fn fetch_layers(&self, layers: &[Layer]) -> Result<(), Error> {
        let mut missing = Vec::new();
        for layer in layers.iter().rev() {
            if !self.job.store.has_layer(&layer.diff_id)? {
                missing.push(layer);
            }
        }
        let progress = Progress::new(&missing);
        let (next, failure) = (AtomicUsize::new(0), OnceLock::new());
        let work = || {
            while failure.get().is_none() {
                let index = next.fetch_add(1, Relaxed);
                let Some(layer) = missing.get(index) else {
                    return;
                };
                if let Err(error) = self.fetch_layer(layer, &|bytes| progress.set(index, bytes)) {
                    failure.get_or_init(|| error.context(format!("layer {}", layer.blob.short())));
                    self.registry.cancellation().store(true, Relaxed);
                }
            }
        };
        thread::scope(|scope| {
            for _ in 0..PARALLEL_LAYERS.min(missing.len()) {
                scope.spawn(work);
            }
        });
        self.registry.cancellation().store(false, Relaxed);
        failure.into_inner().map_or(Ok(()), Err)
    }

    /// One process at a time fetches a layer. The others wait, and take over if it dies.
    fn fetch_layer(&self, layer: &Layer, progress: &dyn Fn(u64)) -> Result<(), Error> {
        let store = &self.job.store;
        let dir = store.download_dir(&layer.diff_id);
        let path = dir.join(layer.blob.hex());
        let download = Download {
            digest: &layer.blob,
            size: layer.size,
            path: &path,
            disk: &self.disk,
            progress,
        };
        let locked = loop {
            progress(download.length());
            if let Some(locked) = LockedDir::try_create(&dir)? {
                break locked;
            }
            self.registry.ensure_wanted()?;
            thread::sleep(LOCK_POLL_INTERVAL);
        };
        if !store.has_layer(&layer.diff_id)? {
            if let Err(error) = self.registry.download(&download) {
                if download.length() > 0 {
                    locked.keep();
                }
                return Err(error);
            }
            store.add_layer(File::open(&path).at(&path)?, &layer.diff_id, &self.disk)?;
        }
        progress(layer.size);
        Ok(())
    }
}

fn is_outage(error: &Error) -> bool {
    matches!(error.kind, ErrorKind::Unreachable | ErrorKind::RateLimited)
}

/// True if the next pull should find this one's downloads and layers.
fn is_resumable(error: &Error) -> bool {
    is_outage(error) || error.kind == ErrorKind::Denied
}

/// The documents below the root manifest.
struct Documents<'a> {
    puller: &'a Puller<'a>,
    digest: &'a Digest,
}

impl Source for Documents<'_> {
    fn manifest(&self, digest: &Digest) -> Result<Vec<u8>, Error> {
        self.puller.registry.manifest(Some(digest))
    }

    fn config(&self, descriptor: &Descriptor) -> Result<Vec<u8>, Error> {
        let work = self.puller.job.store.work_dir()?;
        let path = work.path().join("config");
        self.puller.registry.download(&Download {
            digest: &descriptor.digest,
            size: descriptor.size,
            path: &path,
            disk: &self.puller.disk,
            progress: &|_| {},
        })?;
        fs::read(&path).at(&path)
    }

    fn found(&self, architectures: &BTreeSet<String>) {
        let resolved = ResolvedImage {
            digest: self.digest.to_string(),
            architectures: architectures.clone(),
            is_loaded: false,
            is_pushed: false,
            is_stale: false,
        };
        Event::Resolved(resolved).send();
    }
}

/// Sums up the layers' downloads, and reports each change of the text.
struct Progress {
    total: u64,
    /// Bytes by layer, and the last text.
    state: Mutex<(Vec<u64>, String)>,
}

impl Progress {
    fn new(layers: &[&Layer]) -> Self {
        let sizes = layers.iter().map(|layer| layer.size);
        Self {
            total: sizes.fold(0, u64::saturating_add),
            state: Mutex::new((vec![0; layers.len()], String::new())),
        }
    }

    fn set(&self, index: usize, bytes: u64) {
        let (layers, last) = &mut *self.state.lock().unwrap_or_else(PoisonError::into_inner);
        layers[index] = bytes;
        let done = layers.iter().copied().fold(0, u64::saturating_add);
        let text = match done < self.total {
            true => format!("{} of {}", format_size(done), format_size(self.total)),
            false => format!("unpacking {}", format_size(self.total)),
        };
        if text != *last {
            last.clone_from(&text);
            Event::Progress(text).send();
        }
    }
}
