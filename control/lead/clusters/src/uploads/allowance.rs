//! The limit on the uploads that one lead takes from a restricted namespace.

use std::{
    fs, io,
    sync::{MutexGuard, PoisonError},
};

use control_api::call::UploadOffer;
use control_model::{goal::Bytes, name::Name};

use super::Uploads;

/// Room for a few large images with their earlier versions.
const MAX_BYTES: u64 = 10 << 30;
const MAX_FILES: usize = 1_000;

/// Counts an upload against its namespace while it arrives.
#[derive(Debug)]
pub(crate) struct Reservation<'a> {
    uploads: &'a Uploads,
    entry: (Name, u64),
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        let mut arriving = self.uploads.arriving();
        if let Some(at) = arriving.iter().position(|it| *it == self.entry) {
            arriving.swap_remove(at);
        }
    }
}

impl Uploads {
    fn arriving(&self) -> MutexGuard<'_, Vec<(Name, u64)>> {
        self.arriving.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns `None` for an upload that is stored already.
    pub(crate) fn reserve(&self, offer: &UploadOffer) -> io::Result<Option<Reservation<'_>>> {
        let (namespace, mut arriving) = (&offer.namespace, self.arriving());
        let own = Vec::from_iter(
            self.stored()
                .keys()
                .filter(|it| it.0 == *namespace)
                .cloned(),
        );
        if own.iter().any(|it| it.1 == offer.digest) {
            return Ok(None);
        }
        let stored = own.iter().filter_map(|it| fs::metadata(self.path(it)).ok());
        let others = arriving.iter().filter(|it| it.0 == *namespace);
        let sizes = Vec::from_iter(stored.map(|it| it.len()).chain(others.map(|it| it.1)));
        let (files, used) = (sizes.len(), sizes.iter().sum::<u64>());
        if files >= MAX_FILES || used.saturating_add(offer.bytes) > MAX_BYTES {
            let [size, used, most] =
                [offer.bytes, used, MAX_BYTES].map(|it| Bytes::new(it).rounded());
            return Err(io::Error::other(format!(
                "namespace {namespace} is restricted to {most} in {MAX_FILES} uploads, has {used} in {files}, and this one has {size}: use a registry, or delete what names the others and wait an hour"
            )));
        }
        let entry = (namespace.clone(), offer.bytes);
        arriving.push(entry.clone());
        Ok(Some(Reservation {
            uploads: self,
            entry,
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_and_arriving_uploads_share_their_namespaces_allowance() {
        let dir = tempfile::tempdir().unwrap();
        let file = fs::File::create(dir.path().join(format!("team.{}", "0".repeat(64))));
        file.unwrap().set_len(1 << 20).unwrap();
        let uploads = Uploads::open(dir.path().to_owned());
        let reserve = |namespace: &str, digit: &str, bytes| {
            uploads.reserve(&UploadOffer {
                namespace: namespace.parse().unwrap(),
                digest: format!("sha256:{}", digit.repeat(64)),
                bytes,
            })
        };
        let error = reserve("team", "1", MAX_BYTES).unwrap_err().to_string();
        assert!(error.contains("restricted to 10Gi"), "{error}");
        let first = reserve("team", "1", MAX_BYTES - (1 << 20)).unwrap();
        assert!(reserve("team", "2", 1).is_err());
        assert!(reserve("team", "0", 1 << 20).unwrap().is_none());
        assert!(reserve("other", "2", MAX_BYTES).is_ok());
        drop(first);
        assert!(reserve("team", "2", 1).is_ok());
    }
}
