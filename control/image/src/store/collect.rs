//! Listing and removal of images. Removal creates no file, so it works on a full disk.

use std::{
    collections::BTreeSet,
    fs,
    path::Path,
    time::{Duration, SystemTime},
};

use serde::Serialize;

use super::{
    DOWNLOADS, IMAGES, LAYER_INFO, LAYERS, LEASES, Record, Store, TAGS, TMP, TMP_LEASE, Tag,
    files::{Lock, LockedDir, children, read_json, remove, sync_dir},
    layer_id,
};
use crate::{
    digest::Digest,
    error::{Error, ErrorKind, PathContext},
    layer::LayerInfo,
    reference::Reference,
    settings::Settings,
};

/// The time for which a broken download waits to be resumed.
const DOWNLOAD_LIFETIME: Duration = Duration::from_secs(24 * 60 * 60);

/// A stored image.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Listed {
    pub repository: String,
    pub tags: Vec<String>,
    pub digest: String,
    /// Unpacked, with the layers that it shares.
    pub bytes: u64,
    pub is_loaded: bool,
    pub is_in_use: bool,
    /// Milliseconds since the Unix epoch.
    pub last_used_ms: u64,
}

impl Listed {
    fn is_named(&self, reference: &Reference) -> bool {
        self.repository == reference.repository()
            && match &reference.digest {
                Some(digest) => self.digest == digest.to_string(),
                None => self.tags.contains(&reference.tag),
            }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Removed {
    pub images: usize,
    pub layers: usize,
    pub bytes: u64,
}

/// The images that [`Store::prune`] removes, as far as they are unused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Prune {
    Pulled,
    All,
    /// It is an error if one is missing or in use.
    Named(Vec<String>),
}

/// A view of the store while it is locked.
struct Inventory {
    /// With their last use, the oldest first.
    images: Vec<(SystemTime, Record)>,
    leased_images: BTreeSet<String>,
    leased_layers: Vec<Digest>,
}

fn modified(path: &Path) -> Result<SystemTime, Error> {
    fs::metadata(path).and_then(|it| it.modified()).at(path)
}

/// A time in the future counts as old: hosts without a clock's battery jump.
fn is_older(time: SystemTime, age: Duration) -> bool {
    !time.elapsed().is_ok_and(|elapsed| elapsed < age)
}

impl Store {
    pub fn list(&self) -> Result<Vec<Listed>, Error> {
        let lock = self.lock()?;
        let inventory = self.inventory(&lock)?;
        let mut tags = Vec::new();
        for (_, path) in children(&self.root.join(TAGS))? {
            tags.extend(read_json::<Tag>(&path)?);
        }
        tags.sort_by(|a, b| a.tag.cmp(&b.tag));
        let mut list = Vec::new();
        for (used, record) in inventory.images {
            let Some(layers) = self.layers(&record)? else {
                continue;
            };
            let key = record.key();
            let own = tags.iter().filter(|tag| tag.image_key() == key);
            let used = used.duration_since(SystemTime::UNIX_EPOCH);
            list.push(Listed {
                repository: record.repository,
                tags: own.map(|tag| tag.tag.clone()).collect(),
                digest: record.resolved.digest,
                bytes: layers.iter().map(|layer| layer.bytes).sum(),
                is_loaded: record.resolved.is_loaded,
                is_in_use: inventory.leased_images.contains(&key),
                last_used_ms: used.map_or(0, |it| it.as_millis().try_into().unwrap_or(u64::MAX)),
            });
        }
        list.sort_by(|a, b| (&a.repository, &a.tags).cmp(&(&b.repository, &b.tags)));
        Ok(list)
    }

    /// Deletes the remains of crashes. Above the high threshold it also removes unused pulled images, least recently
    /// used first, down to the low one.
    pub fn collect(&self, settings: &Settings) -> Result<Removed, Error> {
        self.sweep(TMP, Duration::ZERO)?;
        self.sweep(DOWNLOADS, DOWNLOAD_LIFETIME)?;
        let disk = self.disk(settings);
        let mut removed = Removed::default();
        if !disk.is_above(settings.gc_high_percent)? {
            return Ok(removed);
        }
        let min_age = Duration::from_secs(settings.gc_min_age_seconds.into());
        let is_due = |used, it: &Record| !it.resolved.is_loaded && is_older(used, min_age);
        self.evict(0, is_due, &mut removed)?;
        while disk.is_above(settings.gc_low_percent)? {
            let before = removed.images;
            self.evict(1, is_due, &mut removed)?;
            if removed.images == before {
                break;
            }
        }
        Ok(removed)
    }

    /// Removes unused images and layers, whatever the disk's usage.
    pub fn prune(&self, scope: &Prune) -> Result<Removed, Error> {
        let mut named = BTreeSet::new();
        if let Prune::Named(names) = scope {
            let list = self.list()?;
            for name in names {
                let reference = Reference::parse(name)?;
                let Some(image) = list.iter().find(|image| image.is_named(&reference)) else {
                    let message = format!("there is no image {name}: see weft image list");
                    return Err(Error::new(ErrorKind::NotFound, message));
                };
                if image.is_in_use {
                    let message = format!("image {name} is in use: stop its instances first");
                    return Err(Error::new(ErrorKind::Denied, message));
                }
                named.insert(super::image_key(&image.repository, &image.digest));
            }
        }
        let is_due = |_, record: &Record| match scope {
            Prune::Pulled => !record.resolved.is_loaded,
            Prune::All => true,
            Prune::Named(_) => named.contains(&record.key()),
        };
        let mut removed = Removed::default();
        self.sweep(DOWNLOADS, Duration::ZERO)?;
        self.evict(usize::MAX, is_due, &mut removed)?;
        Ok(removed)
    }

    /// Removes up to `count` unused images, then all layers that nothing names.
    fn evict(
        &self,
        count: usize,
        is_due: impl Fn(SystemTime, &Record) -> bool,
        removed: &mut Removed,
    ) -> Result<(), Error> {
        let lock = self.lock()?;
        let inventory = self.inventory(&lock)?;
        let mut needed: BTreeSet<_> = inventory.leased_layers.iter().map(layer_id).collect();
        let mut evicted = BTreeSet::new();
        for (used, record) in &inventory.images {
            let key = record.key();
            let is_unused = !inventory.leased_images.contains(&key);
            if evicted.len() < count && is_unused && is_due(*used, record) {
                evicted.insert(key);
            } else {
                needed.extend(record.layers.iter().map(layer_id));
            }
        }
        for (_, path) in children(&self.root.join(TAGS))? {
            if read_json::<Tag>(&path)?.is_some_and(|tag| evicted.contains(&tag.image_key())) {
                remove(&path)?;
            }
        }
        for key in &evicted {
            remove(&self.root.join(IMAGES).join(key))?;
        }
        removed.images += evicted.len();
        let mut layers = children(&self.root.join(LAYERS))?;
        layers.retain(|(id, _)| !needed.contains(id.as_str()));
        for (_, path) in &layers {
            let info = read_json::<LayerInfo>(&path.join(LAYER_INFO))?;
            fs::rename(path, self.unused_tmp_path()).at(path)?;
            removed.layers += 1;
            removed.bytes += info.map_or(0, |info| info.bytes);
        }
        drop(lock);
        // A half-deleted layer must not return to its place after a loss of power.
        if !layers.is_empty() {
            sync_dir(&self.root.join(LAYERS))?;
        }
        self.sweep(TMP, Duration::ZERO)
    }

    /// Deletes the directories of `tmp` or `downloads` that no process has locked. It goes on after a failure.
    fn sweep(&self, name: &str, min_age: Duration) -> Result<(), Error> {
        let mut result = Ok(());
        for (_, path) in children(&self.root.join(name))? {
            if modified(&path).is_ok_and(|time| is_older(time, min_age)) {
                let dir = LockedDir::try_open(&path);
                result = result.and(dir.and_then(|dir| dir.map_or(Ok(()), LockedDir::delete)));
            }
        }
        result
    }

    fn inventory(&self, _: &Lock) -> Result<Inventory, Error> {
        let mut images = Vec::new();
        for (_, path) in children(&self.root.join(IMAGES))? {
            if let Some(record) = read_json::<Record>(&path)? {
                images.push((modified(&path)?, record));
            }
        }
        images.sort_by_key(|(used, _)| *used);
        let leases = children(&self.root.join(LEASES))?;
        let leased_images = leases
            .iter()
            .filter_map(|(name, _)| Some(name.split_once('.')?.1.to_owned()))
            .collect();
        let loads = children(&self.root.join(TMP))?.into_iter();
        let loads = loads.map(|(_, dir)| dir.join(TMP_LEASE));
        let mut leased_layers = Vec::new();
        for path in leases.into_iter().map(|(_, path)| path).chain(loads) {
            leased_layers.extend(read_json::<Vec<Digest>>(&path)?.unwrap_or_default());
        }
        Ok(Inventory {
            images,
            leased_images,
            leased_layers,
        })
    }
}
