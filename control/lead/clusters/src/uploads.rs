//! A lead's uploads: the archives of folders and images, as files beside its database.
//!
//! ```text
//!  user --> DATA/uploads/NAMESPACE.HEX --call--> the host of an instance that waits for it (delivery.rs)
//!                                     '--call--> the other leads
//! ```
//!
//! A file gets its name when it is complete, verified and on disk. Nothing of it enters the log.

use std::{
    collections::BTreeMap,
    fs, io,
    path::PathBuf,
    sync::{Mutex, MutexGuard, PoisonError},
};

use axum::body::Bytes;
use control_api::call::{Frame, MAX_UPLOAD_BYTES, UPLOAD_TIMEOUT, UploadOffer};
use control_model::{goal, name::Name};
use futures::{Stream, StreamExt};
use ring::digest::{Context, SHA256};
use tokio::{
    io::AsyncWriteExt,
    sync::mpsc,
    time::{Instant, timeout},
};

mod allowance;

/// The free space that uploads leave to the log: twice its own reserve.
const RESERVE_BYTES: u64 = 512 << 20;

/// A namespace and a digest.
pub(crate) type Key = (Name, String);

#[derive(Debug)]
pub(crate) struct Uploads {
    dir: PathBuf,
    /// Each with the last time at which it was needed or offered.
    stored: Mutex<BTreeMap<Key, Instant>>,
    /// The uploads of restricted namespaces that are arriving, with their sizes.
    arriving: Mutex<Vec<(Name, u64)>>,
}

pub(crate) fn refusal(error: &io::Error) -> Frame {
    Frame::Refused(Box::new(control_api::http::Problem {
        error: error.to_string(),
        ..Default::default()
    }))
}

impl Uploads {
    /// Lists the directory, and deletes the remains of interrupted transfers.
    pub(crate) fn open(dir: PathBuf) -> Self {
        let mut stored = BTreeMap::new();
        for entry in fs::read_dir(&dir).into_iter().flatten().flatten() {
            let name = entry.file_name();
            let parts = name.to_str().and_then(|it| it.split_once('.'));
            match parts.and_then(|(namespace, hex)| {
                Some((namespace.parse().ok()?, format!("sha256:{hex}")))
            }) {
                Some(key) if goal::is_digest(&key.1) => _ = stored.insert(key, Instant::now()),
                _ => _ = fs::remove_file(entry.path()),
            }
        }
        Self {
            dir,
            stored: Mutex::new(stored),
            arriving: Mutex::default(),
        }
    }

    pub(crate) fn stored(&self) -> MutexGuard<'_, BTreeMap<Key, Instant>> {
        self.stored.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn path(&self, (namespace, digest): &Key) -> PathBuf {
        self.dir.join(format!(
            "{namespace}.{}",
            digest.trim_start_matches("sha256:")
        ))
    }

    /// The receiving side of an offer. Returns the call's last frame.
    pub(crate) async fn receive(
        &self,
        offer: &UploadOffer,
        body: impl Stream<Item = Bytes> + Unpin,
        to: &mpsc::Sender<Frame>,
    ) -> Frame {
        let _ = to.send(Frame::Taken).await;
        match self.store(offer, body, to).await {
            Ok(()) => Frame::Ended(0),
            Err(error) => refusal(&error),
        }
    }

    async fn store(
        &self,
        offer: &UploadOffer,
        mut body: impl Stream<Item = Bytes> + Unpin,
        to: &mpsc::Sender<Frame>,
    ) -> io::Result<()> {
        let refuse = |problem: String| Err(io::Error::other(problem));
        let key = (offer.namespace.clone(), offer.digest.clone());
        if !goal::is_digest(&offer.digest) {
            return refuse(format!(
                "{:?} is not a digest: write sha256: and 64 hexadecimal digits",
                offer.digest
            ));
        }
        if offer.bytes > MAX_UPLOAD_BYTES {
            let [size, most] =
                [offer.bytes, MAX_UPLOAD_BYTES].map(|it| goal::Bytes::new(it).rounded());
            return refuse(format!(
                "it has {size}, and the limit is {most}: copy it to the host, and mount it from there"
            ));
        }
        if self.path(&key).is_file() {
            self.stored().insert(key, Instant::now());
            return Ok(());
        }
        fs::create_dir_all(&self.dir)?;
        self.require(offer.bytes)?;
        // Dropping the name deletes the file.
        let (file, name) = tempfile::NamedTempFile::new_in(&self.dir)?.into_parts();
        let (mut file, mut hash, mut missing) = (
            tokio::fs::File::from_std(file),
            Context::new(&SHA256),
            offer.bytes,
        );
        let _ = to.send(Frame::Output(Bytes::new())).await;
        while missing > 0 {
            let Ok(Some(part)) = timeout(UPLOAD_TIMEOUT, body.next()).await else {
                return refuse("the transfer broke off: try again".to_owned());
            };
            // Others write to the disk too.
            self.require(part.len() as u64)?;
            missing = missing.saturating_sub(part.len() as u64);
            hash.update(&part);
            file.write_all(&part).await?;
        }
        let hex = hex::encode(hash.finish());
        if offer.digest != format!("sha256:{hex}") {
            return refuse(format!(
                "its content has the digest sha256:{hex}, not {}",
                offer.digest
            ));
        }
        file.flush().await?;
        file.sync_all().await?;
        name.persist(self.path(&key))?;
        tokio::fs::File::open(&self.dir).await?.sync_all().await?;
        self.stored().insert(key, Instant::now());
        Ok(())
    }

    fn require(&self, bytes: u64) -> io::Result<()> {
        let disk = rustix::fs::statvfs(&self.dir)?;
        let [free, all] = [disk.f_bavail, disk.f_blocks].map(|it| it.saturating_mul(disk.f_frsize));
        let usable = free.saturating_sub(RESERVE_BYTES.min(all / 4));
        if bytes > usable {
            let [bytes, usable] = [bytes, usable].map(|it| goal::Bytes::new(it).rounded());
            return Err(io::Error::other(format!(
                "the lead's disk is full: {bytes} are needed, and {usable} are free beside the log's reserve: free space there"
            )));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use futures::stream;

    use super::*;

    /// That of `abc`.
    const DIGEST: &str = "sha256:ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";

    #[test]
    fn an_upload_must_fit_beside_the_logs_reserve() {
        let dir = tempfile::tempdir().unwrap();
        let (uploads, disk) = (
            Uploads::open(dir.path().to_owned()),
            rustix::fs::statvfs(dir.path()).unwrap(),
        );
        let error = uploads.require(disk.f_blocks * disk.f_frsize).unwrap_err();
        assert!(error.to_string().contains("disk is full"), "{error}");
    }

    #[tokio::test]
    async fn an_upload_is_stored_whole_or_leaves_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let uploads = Uploads::open(dir.path().to_owned());
        for (digest, bytes, parts, error) in [
            (DIGEST, 3, &["ab"][..], Some("broke off")),
            (DIGEST, 3, &["ab", "d"], Some("its content has the digest")),
            (DIGEST, 3, &["ab", "cd"], Some("its content has the digest")),
            (DIGEST, MAX_UPLOAD_BYTES + 1, &[], Some("the limit is 32Gi")),
            ("sha256:../../x", 3, &["abc"], Some("is not a digest")),
            (DIGEST, 3, &["a", "bc"], None),
            (DIGEST, 3, &[], None),
        ] {
            let offer = UploadOffer {
                namespace: "shop".parse().unwrap(),
                digest: digest.to_owned(),
                bytes,
            };
            let (to, _frames) = mpsc::channel(2);
            let body = stream::iter(parts.iter().map(|it| Bytes::from(*it)));
            match (uploads.receive(&offer, body, &to).await, error) {
                (Frame::Refused(problem), Some(error)) => {
                    assert!(problem.error.contains(error), "{problem:?}")
                }
                (last, error) => assert_eq!((last, error), (Frame::Ended(0), None)),
            }
            assert_eq!(
                fs::read_dir(dir.path()).unwrap().count(),
                usize::from(error.is_none()),
                "{parts:?}"
            );
        }
        fs::write(dir.path().join(".tmp123"), "interrupted").unwrap();
        assert_eq!(Uploads::open(dir.path().to_owned()).stored().len(), 1);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}
