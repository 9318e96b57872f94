//! Folders and images that the leads deliver. Each is stored as an image whose digest is that of its archive.

use std::{io::Read, path::PathBuf};

use crate::{
    archive::UPLOAD_ROOT,
    digest::{Digest, DigestReader},
    error::{Error, ErrorKind},
    layer::MAX_TRAILER_BYTES,
    reference::{Reference, UPLOAD_REGISTRY},
    settings::Settings,
    store::{Image, Record, Store, Tagging},
};

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Upload {
    /// No other namespace finds it in the store.
    pub namespace: String,
    pub digest: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UploadKind {
    /// One layer, with the folder at [`UPLOAD_ROOT`].
    Folder,
    Image,
}

impl Upload {
    fn reference(&self) -> Result<(Reference, Digest), Error> {
        let reference = Reference::parse(&format!("{UPLOAD_REGISTRY}/{}", self.namespace))?;
        Ok((reference, Digest::parse(&self.digest)?))
    }
}

impl Image {
    /// The files of an uploaded folder.
    #[must_use]
    pub fn folder(&self) -> PathBuf {
        self.layer_dir.join(&self.layers[0]).join(UPLOAD_ROOT)
    }
}

impl Store {
    /// Leases an upload to `holder`, if it is stored.
    pub fn acquire_upload(&self, holder: &str, upload: &Upload) -> Result<Option<Image>, Error> {
        let (reference, digest) = upload.reference()?;
        self.acquire_digest(holder, &reference, &digest, &[])
    }

    /// Collects unused images, and refuses an upload of this size unless it then leaves the reserve free.
    pub fn make_room(&self, bytes: u64, settings: &Settings) -> Result<(), Error> {
        self.collect(settings)?;
        self.disk(settings).require(bytes)
    }

    /// Stores an upload, or else nothing of it.
    pub fn receive(
        &self,
        upload: &Upload,
        kind: UploadKind,
        archive: impl Read,
        settings: &Settings,
    ) -> Result<(), Error> {
        let (reference, digest) = upload.reference()?;
        let (work, disk) = (self.work_dir()?, self.disk(settings));
        let mut archive = DigestReader::new(archive);
        let verify = |archive: DigestReader<_>| match archive.finish(MAX_TRAILER_BYTES) {
            Ok(found) if found == digest => Ok(()),
            Ok(_) => Err(Error::new(
                ErrorKind::Corrupt,
                "the transfer was incomplete or damaged",
            )),
            Err(error) => Err(Error::new(ErrorKind::Unreachable, error)),
        };
        let record = match kind {
            UploadKind::Folder => {
                let layer = Self::stage_layer(&mut archive, &work, &disk)?;
                verify(archive)?;
                let layers = vec![layer.diff_id.clone()];
                self.lease_during(&work, &layers)?;
                self.place_layer(&work, &layer)?;
                Record::of_upload(&reference, &digest, layers, None)
            }
            UploadKind::Image => {
                let spooled = crate::load::Archive::spool(&mut archive, work.path(), &disk)?;
                verify(archive)?;
                let images = self.add_images(&spooled, Some(reference.clone()), (&work, &disk))?;
                let manifest = &images[0].1.manifest;
                Record::of_upload(&reference, &digest, manifest.diff_ids(), Some(manifest))
            }
        };
        self.commit(&record, "", Tagging::Never)
    }
}
