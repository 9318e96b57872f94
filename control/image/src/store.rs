//! The images of one host. The agent, its pulls and `weft image` use the store at the same time.
//!
//! ```text
//!  images/KEY           a complete image; its modification time is its last use
//!  tags/KEY             the digest that a tag had when it was last resolved or loaded
//!  leases/HOLDER.KEY    layers that collection must spare
//!  layers/ID/fs         a lower directory; ID begins its diff ID
//!  downloads/ID/BLOB    a layer in transfer, kept for resumption
//!  tmp/NAME             work in progress; garbage unless a process has it locked
//! ```
//!
//! A layer is synced, then renamed into place; an image is recorded after its layers. So a crash leaves garbage only
//! in `tmp` and `downloads`. The lock on the root guards `images`, `tags`, `leases` and the removal of layers.

mod collect;
mod files;
mod inherited;

use std::{
    collections::BTreeSet,
    fs::{self, DirBuilder, File},
    hash::{BuildHasher, RandomState},
    io::{ErrorKind as IoKind, Read},
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
    time::SystemTime,
};

use control_model::image::ResolvedImage;
use serde::{Deserialize, Serialize};

pub(crate) use self::files::LockedDir;
use self::files::{Lock, children, read_json, remove, replace_json, sync_dir, to_json};
pub use self::{
    collect::{Listed, Prune, Removed},
    inherited::InheritedDir,
};
use crate::{
    digest::Digest,
    disk::Disk,
    error::{Error, ErrorKind, PathContext},
    layer::{LayerInfo, unpack},
    manifest::{Config, Manifest},
    reference::Reference,
    request::{Login, Request},
    settings::Settings,
};

const IMAGES: &str = "images";
const TAGS: &str = "tags";
const LEASES: &str = "leases";
const LAYERS: &str = "layers";
const DOWNLOADS: &str = "downloads";
const TMP: &str = "tmp";
/// The lower directory of an image without layers.
const EMPTY: &str = "empty";
const LAYER_FILES: &str = "fs";
const LAYER_INFO: &str = "layer.json";
/// A lease in a directory of `tmp`, which ends with its process.
const TMP_LEASE: &str = "lease";
/// Hex digits of a layer's directory: 127 such paths fit into the mount options. `layer.json` has the whole digest.
const LAYER_ID_DIGITS: usize = 24;
/// Short-lived tokens would let the list of accepted logins grow for ever.
const MAX_LOGINS: usize = 64;

/// An image that is ready to be mounted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Image {
    pub resolved: ResolvedImage,
    /// An absolute path.
    pub layer_dir: PathBuf,
    /// Relative to `layer_dir`, topmost first, without duplicates; never empty.
    pub layers: Vec<PathBuf>,
    pub config: Config,
    /// Parents first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub inherited: Vec<InheritedDir>,
}

impl Image {
    /// The value of overlayfs's option `lowerdir`, for a process whose working directory is `layer_dir`.
    #[must_use]
    pub fn lowerdir(&self) -> String {
        let layers = self.layers.iter().map(|layer| layer.to_string_lossy());
        layers.collect::<Vec<_>>().join(":")
    }
}

/// The stored form of an image.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Record {
    repository: String,
    resolved: ResolvedImage,
    /// Diff IDs, topmost first.
    layers: Vec<Digest>,
    config: Config,
    /// True once it was loaded, or served without a login.
    is_public: bool,
    /// Fingerprints of the logins that its registry has accepted for it, the latest first.
    logins: Vec<Digest>,
}

/// The way by which an image arrived.
pub(crate) enum Origin {
    Archive,
    Registry(Option<Login>),
}

impl Record {
    pub(crate) fn new(
        reference: &Reference,
        digest: &Digest,
        manifest: &Manifest,
        origin: &Origin,
    ) -> Self {
        let repository = reference.repository();
        let logins = match origin {
            Origin::Registry(Some(login)) if !login.is_of_host => {
                vec![login.fingerprint(&repository)]
            }
            _ => Vec::new(),
        };
        Self {
            resolved: ResolvedImage {
                digest: digest.to_string(),
                architectures: manifest.architectures.clone(),
                is_loaded: matches!(origin, Origin::Archive),
                is_pushed: false,
                is_stale: false,
            },
            layers: manifest.diff_ids(),
            config: manifest.config.clone(),
            is_public: logins.is_empty(),
            repository,
            logins,
        }
    }

    /// `manifest` is `None` for a folder.
    pub(crate) fn of_upload(
        reference: &Reference,
        digest: &Digest,
        layers: Vec<Digest>,
        manifest: Option<&Manifest>,
    ) -> Self {
        Self {
            repository: reference.repository(),
            resolved: ResolvedImage {
                digest: digest.to_string(),
                architectures: manifest
                    .map(|it| it.architectures.clone())
                    .unwrap_or_default(),
                is_loaded: false,
                is_pushed: true,
                is_stale: false,
            },
            layers,
            config: manifest.map(|it| it.config.clone()).unwrap_or_default(),
            is_public: true,
            logins: Vec::new(),
        }
    }

    fn key(&self) -> String {
        image_key(&self.repository, &self.resolved.digest)
    }

    fn admits(&self, logins: &[Login]) -> bool {
        let is_accepted = |it: &Login| self.logins.contains(&it.fingerprint(&self.repository));
        self.is_public || logins.iter().any(is_accepted)
    }
}

#[derive(Debug, Serialize, Deserialize)]
struct Tag {
    repository: String,
    tag: String,
    digest: Digest,
    is_loaded: bool,
}

impl Tag {
    fn image_key(&self) -> String {
        image_key(&self.repository, &self.digest.to_string())
    }
}

/// The effect of a new image on its tag.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Tagging {
    /// The tag names this image now.
    Move,
    /// The tag named this image when it was pinned, which is better than no knowledge.
    IfAbsent,
    Never,
}

/// A file name for any text.
fn key(text: &str) -> String {
    Digest::of(text).hex().to_owned()
}

fn image_key(repository: &str, digest: &str) -> String {
    key(&format!("{repository}@{digest}"))
}

fn layer_id(diff_id: &Digest) -> &str {
    &diff_id.hex()[..LAYER_ID_DIGITS]
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Store {
    root: PathBuf,
    /// The beginning of the names of this user's leases, if the store has several users.
    #[serde(default)]
    lease_prefix: String,
}

impl Store {
    /// Creates the directory if need be. Only its owner may enter it, since layers have set-user-ID programs.
    pub fn open(dir: &Path) -> Result<Self, Error> {
        let root = std::path::absolute(dir).at(dir)?;
        let create = |path: &Path, mode| {
            let created = DirBuilder::new().recursive(true).mode(mode).create(path);
            created.at(path)
        };
        for name in [IMAGES, TAGS, LEASES, LAYERS, DOWNLOADS, TMP] {
            create(&root.join(name), 0o700)?;
        }
        create(&root.join(EMPTY), 0o755)?;
        Ok(Self {
            root,
            lease_prefix: String::new(),
        })
    }

    /// Keeps the leases of `user` apart from those of the other agents and workers that share the store.
    #[must_use]
    pub fn shared_by(self, user: &str) -> Self {
        Self {
            lease_prefix: key(user),
            ..self
        }
    }

    /// Leases a stored image to `holder`, without the network. `None` means that it takes a [`Pull`](crate::Pull).
    pub fn acquire(&self, holder: &str, request: &Request) -> Result<Option<Image>, Error> {
        let reference = request.reference()?;
        let digest = match &reference.digest {
            Some(digest) => Some(digest.clone()),
            None => self
                .tag(&reference)?
                .and_then(|tag| tag.is_loaded.then_some(tag.digest)),
        };
        // A malformed secret does not bar a public image. For any other, the pull reports it.
        let logins = request.logins(&reference).unwrap_or_default();
        let Some(digest) = digest else {
            return Ok(None);
        };
        let mut image = self.acquire_digest(holder, &reference, &digest, &logins)?;
        if let (Some(image), Some(pinned)) = (&mut image, &request.pinned) {
            image.resolved = pinned.clone();
        }
        Ok(image)
    }

    /// Ends all leases of `holder`.
    pub fn release(&self, holder: &str) -> Result<(), Error> {
        let holder = key(holder);
        self.end_leases(|other| other == holder)
    }

    /// Ends the leases of all but these holders.
    pub fn retain(&self, holders: &BTreeSet<String>) -> Result<(), Error> {
        let kept: BTreeSet<_> = holders.iter().map(|holder| key(holder)).collect();
        self.end_leases(|holder| !kept.contains(holder))
    }

    fn end_leases(&self, is_ended: impl Fn(&str) -> bool) -> Result<(), Error> {
        let _lock = self.lock()?;
        for (name, path) in children(&self.root.join(LEASES))? {
            if let Some((holder, image)) = name.split_once('.')
                && holder
                    .strip_prefix(&self.lease_prefix)
                    .is_some_and(&is_ended)
            {
                self.touch(image);
                remove(&path)?;
            }
        }
        Ok(())
    }

    pub(crate) fn acquire_digest(
        &self,
        holder: &str,
        reference: &Reference,
        digest: &Digest,
        logins: &[Login],
    ) -> Result<Option<Image>, Error> {
        let lock = self.lock()?;
        let Some(record) = self.record(reference, digest)? else {
            return Ok(None);
        };
        let Some(infos) = self.layers(&record)?.filter(|_| record.admits(logins)) else {
            return Ok(None);
        };
        self.write_lease(&lock, holder, &record)?;
        self.touch(&record.key());
        let lowest = infos.iter().position(|info| info.is_opaque);
        let visible = infos.iter().take(lowest.map_or(usize::MAX, |at| at + 1));
        let inherited = inherited::of(
            visible
                .clone()
                .map(|it| (it, self.layer_path(&it.diff_id).join(LAYER_FILES))),
        );
        let mut layers: Vec<_> = visible
            .map(|info| Path::new(layer_id(&info.diff_id)).join(LAYER_FILES))
            .collect();
        if layers.is_empty() {
            layers.push(Path::new("..").join(EMPTY));
        }
        Ok(Some(Image {
            resolved: record.resolved,
            layer_dir: self.root.join(LAYERS),
            layers,
            config: record.config,
            inherited,
        }))
    }

    /// The digest that the tag had last, if that image is stored and admits one of the logins.
    pub(crate) fn stored_tag(
        &self,
        reference: &Reference,
        logins: &[Login],
    ) -> Result<Option<Digest>, Error> {
        let Some(tag) = self.tag(reference)? else {
            return Ok(None);
        };
        let record = self.record(reference, &tag.digest)?;
        Ok(record.filter(|it| it.admits(logins)).map(|_| tag.digest))
    }

    /// Protects an image's layers before they exist.
    pub(crate) fn lease(&self, holder: &str, record: &Record) -> Result<(), Error> {
        self.write_lease(&self.lock()?, holder, record)
    }

    /// Ends the lease on an image that will not become complete.
    pub(crate) fn abandon(&self, holder: &str, record: &Record) -> Result<(), Error> {
        let _lock = self.lock()?;
        match self.layers(record)? {
            Some(_) => Ok(()),
            None => remove(&self.lease_path(holder, record)),
        }
    }

    /// Protects layers for as long as `work` is locked.
    pub(crate) fn lease_during(&self, work: &LockedDir, layers: &[Digest]) -> Result<(), Error> {
        let _lock = self.lock()?;
        let path = work.path().join(TMP_LEASE);
        fs::write(&path, to_json(&layers)).at(&path)
    }

    /// A lease is not synced: a loss of power ends its container too.
    fn write_lease(&self, _: &Lock, holder: &str, record: &Record) -> Result<(), Error> {
        let path = self.lease_path(holder, record);
        match read_json::<Vec<Digest>>(&path)? {
            Some(_) => Ok(()),
            None => fs::write(&path, to_json(&record.layers)).at(&path),
        }
    }

    fn lease_path(&self, holder: &str, record: &Record) -> PathBuf {
        let name = format!("{}{}.{}", self.lease_prefix, key(holder), record.key());
        self.root.join(LEASES).join(name)
    }

    /// Records an image whose layers are all there.
    pub(crate) fn commit(&self, record: &Record, tag: &str, tagging: Tagging) -> Result<(), Error> {
        let _lock = self.lock()?;
        let path = self.root.join(IMAGES).join(record.key());
        let mut merged = record.clone();
        if let Some(old) = read_json::<Record>(&path)? {
            merged.is_public |= old.is_public;
            merged.resolved.is_loaded |= old.resolved.is_loaded;
            let others = old.logins.into_iter();
            let others = others.filter(|login| !record.logins.contains(login));
            merged.logins.extend(others.take(MAX_LOGINS - 1));
        }
        replace_json(&path, &merged)?;
        let tag = Tag {
            repository: record.repository.clone(),
            tag: tag.to_owned(),
            digest: Digest::parse(&record.resolved.digest)?,
            is_loaded: record.resolved.is_loaded,
        };
        let path = self.tag_path(&tag.repository, &tag.tag);
        let is_due = match read_json::<Tag>(&path)? {
            None => tagging != Tagging::Never,
            // A pull that began before a load does not undo it.
            Some(old) => tagging == Tagging::Move && (tag.is_loaded || !old.is_loaded),
        };
        match is_due {
            true => replace_json(&path, &tag),
            false => Ok(()),
        }
    }

    pub(crate) fn has_layer(&self, diff_id: &Digest) -> Result<bool, Error> {
        Ok(self.layer(diff_id)?.is_some())
    }

    /// Unpacks a leased layer, verifies it and makes it durable.
    pub(crate) fn add_layer(
        &self,
        blob: impl Read,
        diff_id: &Digest,
        disk: &Disk,
    ) -> Result<(), Error> {
        let work = self.work_dir()?;
        let info = Self::stage_layer(blob, &work, disk)?;
        if info.diff_id != *diff_id {
            return Err(Error::invalid(format_args!(
                "wrong digest: its content has {}, and the configuration says {diff_id}",
                info.diff_id
            )));
        }
        self.place_layer(&work, &info)
    }

    pub(crate) fn stage_layer(
        blob: impl Read,
        work: &LockedDir,
        disk: &Disk,
    ) -> Result<LayerInfo, Error> {
        let staged = work.path().join(LAYERS);
        fs::create_dir(&staged).at(&staged)?;
        unpack(blob, &staged.join(LAYER_FILES), disk)
    }

    pub(crate) fn place_layer(&self, work: &LockedDir, info: &LayerInfo) -> Result<(), Error> {
        let (staged, diff_id) = (work.path().join(LAYERS), &info.diff_id);
        fs::write(staged.join(LAYER_INFO), to_json(info)).at(&staged)?;
        // One call instead of an fsync per file, which would take minutes on an SD card.
        rustix::fs::syncfs(File::open(&staged).at(&staged)?).at(&staged)?;
        let target = self.layer_path(diff_id);
        match fs::rename(&staged, &target) {
            Err(error) if error.kind() == IoKind::DirectoryNotEmpty => {
                if !self.has_layer(diff_id)? {
                    let message = format!("{} is damaged: delete it", target.display());
                    return Err(Error::new(ErrorKind::Io, message));
                }
            }
            renamed => renamed.at(&target)?,
        }
        sync_dir(&self.root.join(LAYERS))
    }

    /// A new directory that is deleted when it is dropped, or by the next collection after a crash.
    pub(crate) fn work_dir(&self) -> Result<LockedDir, Error> {
        loop {
            if let Some(dir) = LockedDir::try_create(&self.unused_tmp_path())? {
                return Ok(dir);
            }
        }
    }

    fn unused_tmp_path(&self) -> PathBuf {
        let random = RandomState::new().hash_one(std::process::id());
        self.root.join(TMP).join(format!("{random:016x}"))
    }

    pub(crate) fn download_dir(&self, diff_id: &Digest) -> PathBuf {
        self.root.join(DOWNLOADS).join(layer_id(diff_id))
    }

    pub(crate) fn disk(&self, settings: &Settings) -> Disk {
        Disk::new(&self.root, settings)
    }

    fn lock(&self) -> Result<Lock, Error> {
        Lock::wait(&self.root)
    }

    fn record(&self, reference: &Reference, digest: &Digest) -> Result<Option<Record>, Error> {
        let key = image_key(&reference.repository(), &digest.to_string());
        read_json(&self.root.join(IMAGES).join(key))
    }

    fn tag_path(&self, repository: &str, tag: &str) -> PathBuf {
        let name = key(&format!("{repository}:{tag}"));
        self.root.join(TAGS).join(name)
    }

    fn tag(&self, reference: &Reference) -> Result<Option<Tag>, Error> {
        read_json(&self.tag_path(&reference.repository(), &reference.tag))
    }

    fn layer_path(&self, diff_id: &Digest) -> PathBuf {
        self.root.join(LAYERS).join(layer_id(diff_id))
    }

    fn layer(&self, diff_id: &Digest) -> Result<Option<LayerInfo>, Error> {
        let info = read_json::<LayerInfo>(&self.layer_path(diff_id).join(LAYER_INFO))?;
        Ok(info.filter(|info| info.diff_id == *diff_id))
    }

    /// `None` unless all are there.
    fn layers(&self, record: &Record) -> Result<Option<Vec<LayerInfo>>, Error> {
        record.layers.iter().map(|id| self.layer(id)).collect()
    }

    /// Marks an image as used now. A failure only changes the order of collection.
    fn touch(&self, image_key: &str) {
        let file = File::open(self.root.join(IMAGES).join(image_key));
        let _ = file.and_then(|file| file.set_modified(SystemTime::now()));
    }
}
