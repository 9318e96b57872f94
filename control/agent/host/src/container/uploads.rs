//! The folders and images for which this machine's instances wait, and their arrival from the leads.

use std::{
    collections::BTreeMap,
    io::{self, Read},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use bytes::{Buf, Bytes};
use control_api::call::{Frame, UPLOAD_TIMEOUT, UploadOffer};
use tokio::{runtime::Handle, sync::mpsc, task::spawn_blocking, time::timeout};
use weft_agent_driver::CallChannels;
use weft_image::{Error, ErrorKind, Image, Upload, UploadKind, format_size};

use super::host::ContainerHost;

/// The time after which the wait for an upload ends unless it is repeated, and after which the leads count as lacking the upload.
const AWAIT_TIMEOUT: Duration = Duration::from_secs(30);
/// Each change of the progress becomes an entry of the leads' log.
const PROGRESS_STEPS: u64 = 10;

#[derive(Debug, Default)]
pub(crate) struct AwaitedUploads(Mutex<BTreeMap<Upload, AwaitedUpload>>);

#[derive(Debug)]
struct AwaitedUpload {
    kind: UploadKind,
    since: Instant,
    repeated: Instant,
    /// The bytes so far and in all, while it arrives.
    progress: Option<(u64, u64)>,
    error: Option<Error>,
}

impl AwaitedUploads {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<Upload, AwaitedUpload>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub(crate) enum Arrival {
    Stored(Box<Image>),
    /// With a line for the user.
    Awaited(String),
    /// The wait makes no progress. Holds a line for the user.
    Overdue(String),
}

impl ContainerHost {
    /// Leases an upload to a pod, or else lets the leads deliver it.
    pub(crate) fn await_upload(
        &self,
        pod: &str,
        upload: &Upload,
        kind: UploadKind,
    ) -> Result<Arrival, Error> {
        if let Some(image) = self.store.acquire_upload(pod, upload)? {
            // A link would lead to the host's files.
            if kind == UploadKind::Folder
                && !image
                    .folder()
                    .symlink_metadata()
                    .is_ok_and(|it| it.is_dir())
            {
                let message = format!(
                    "the upload {} holds no folder: make it with weft apply",
                    upload.digest
                );
                return Err(Error {
                    kind: ErrorKind::Invalid,
                    message,
                });
            }
            return Ok(Arrival::Stored(Box::new(image)));
        }
        let (now, mut awaited_uploads) = (Instant::now(), self.awaited_uploads.lock());
        awaited_uploads.retain(|_, it| it.progress.is_some() || now < it.repeated + AWAIT_TIMEOUT);
        let new = || AwaitedUpload {
            kind,
            since: now,
            repeated: now,
            progress: None,
            error: None,
        };
        let awaited = awaited_uploads.entry(upload.clone()).or_insert_with(new);
        awaited.repeated = now;
        let (what, way_out) = match kind {
            UploadKind::Folder => ("folder", "run weft apply again"),
            UploadKind::Image => ("image", "apply or push it again"),
        };
        Ok(match (awaited.progress, &awaited.error) {
            (Some((done, all)), _) => {
                let done = done - done % all.div_ceil(PROGRESS_STEPS).max(1);
                Arrival::Awaited(format!(
                    "receiving its {what}: {} of {}",
                    format_size(done),
                    format_size(all)
                ))
            }
            (None, Some(error)) if error.kind == ErrorKind::Platform => return Err(error.clone()),
            (None, Some(error)) => {
                Arrival::Overdue(format!("failed to receive its {what}: {error}"))
            }
            (None, None) if now < awaited.since + AWAIT_TIMEOUT => {
                Arrival::Awaited(format!("waiting for its {what} from the leads"))
            }
            (None, None) => Arrival::Overdue(format!(
                "no lead has delivered its {what} ({}): {way_out}",
                upload.digest
            )),
        })
    }

    /// Stores an upload that an instance waits for and that no other lead is delivering.
    pub(crate) async fn receive(
        self: Arc<Self>,
        offer: UploadOffer,
        channels: CallChannels,
    ) -> Result<i32, String> {
        let CallChannels { from, to } = channels;
        let upload = Upload {
            namespace: offer.namespace.to_string(),
            digest: offer.digest,
        };
        let _ = to.send(Frame::Taken).await;
        let runtime = Handle::current();
        // It ends the wait even if the call is dropped, which closes `from`.
        let stored = spawn_blocking(move || {
            let kind = match self.awaited_uploads.lock().get_mut(&upload) {
                Some(awaited) if awaited.progress.is_none() => {
                    awaited.progress = Some((0, offer.bytes));
                    awaited.kind
                }
                _ => return Ok(()),
            };
            let _ = to.blocking_send(Frame::Output(Bytes::new()));
            let arrived = |bytes| {
                if let Some((done, _)) = self
                    .awaited_uploads
                    .lock()
                    .get_mut(&upload)
                    .and_then(|it| it.progress.as_mut())
                {
                    *done += bytes;
                }
            };
            let input = Input {
                from,
                runtime,
                rest: Bytes::new(),
            };
            let input = Counted(input, arrived);
            let stored = (self.store.make_room(offer.bytes, &self.settings))
                .and_then(|()| self.store.receive(&upload, kind, input, &self.settings));
            let mut awaited_uploads = self.awaited_uploads.lock();
            match (&stored, awaited_uploads.get_mut(&upload)) {
                (Err(error), Some(awaited)) => {
                    (awaited.progress, awaited.error) = (None, Some(error.clone()))
                }
                _ => _ = awaited_uploads.remove(&upload),
            }
            stored
        });
        let stored = stored.await.map_err(|error| error.to_string())?;
        stored.map(|()| 0).map_err(|error| error.message)
    }
}

struct Counted<R, F>(R, F);

impl<R: Read, F: Fn(u64)> Read for Counted<R, F> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer).inspect(|count| (self.1)(*count as u64))
    }
}

/// A call's input, for a blocking thread.
pub(crate) struct Input {
    pub(crate) from: mpsc::Receiver<Frame>,
    pub(crate) runtime: Handle,
    pub(crate) rest: Bytes,
}

impl Read for Input {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.rest.is_empty() {
            match self
                .runtime
                .block_on(async { timeout(UPLOAD_TIMEOUT, self.from.recv()).await })?
            {
                Some(Frame::Input(bytes)) => self.rest = bytes,
                _ => {
                    self.from.close();
                    return Ok(0);
                }
            }
        }
        let count = buffer.len().min(self.rest.len());
        self.rest.copy_to_slice(&mut buffer[..count]);
        Ok(count)
    }
}
