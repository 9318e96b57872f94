//! Loads images from an OCI archive or from the output of `docker save`.
//!
//! The manifest may be an archive's last member, and a pipe cannot seek, so all members go to numbered files first.
//! Their names never become paths.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io::{self, Read},
    path::{Path, PathBuf},
};

use serde::Deserialize;

use crate::{
    digest::{Digest, DigestReader},
    disk::{BUFFER_BYTES, Disk},
    error::{Error, PathContext},
    layer::{EntryKind, MAX_TRAILER_BYTES, TarReader, decompress},
    manifest::{
        Descriptor, Document, MAX_DOCUMENT_BYTES, Manifest, Source, host_architecture, nullable,
        oversized, parse,
    },
    reference::Reference,
    settings::Settings,
    store::{Listed, LockedDir, Origin, Record, Store, Tagging},
};

const MAX_MEMBERS: usize = 50_000;
const MAX_NAME_BYTES: usize = 512;

impl Store {
    /// Stores the archive's images for this host's platform. `tag` replaces the name of the only one.
    pub fn load(
        &self,
        archive: impl Read,
        tag: Option<&str>,
        settings: &Settings,
    ) -> Result<Vec<Listed>, Error> {
        let tag = tag.map(Reference::parse).transpose()?;
        if tag.as_ref().is_some_and(|tag| tag.digest.is_some()) {
            return Err(Error::invalid("--tag takes NAME:TAG, without a digest"));
        }
        self.collect(settings)?;
        let (work, disk) = (self.work_dir()?, self.disk(settings));
        let archive = Archive::spool(archive, work.path(), &disk)?;
        let images = self.add_images(&archive, tag, (&work, &disk))?;
        let mut loaded = BTreeSet::new();
        for (name, image) in &images {
            let record = Record::new(name, &image.digest, &image.manifest, &Origin::Archive);
            let tagging = match name.digest {
                Some(_) => Tagging::Never,
                None => Tagging::Move,
            };
            self.commit(&record, &name.tag, tagging)?;
            loaded.insert((name.repository(), image.digest.to_string()));
        }
        let mut list = self.list()?;
        list.retain(|it| loaded.contains(&(it.repository.clone(), it.digest.clone())));
        Ok(list)
    }

    /// Stores the layers of an archive's images, which `work` protects. Returns at least one image.
    pub(crate) fn add_images(
        &self,
        archive: &Archive,
        tag: Option<Reference>,
        (work, disk): (&LockedDir, &Disk),
    ) -> Result<Vec<(Reference, ArchivedImage)>, Error> {
        let images = named(archive.images()?, tag)?;
        let layers = || images.iter().flat_map(|(_, image)| &image.manifest.layers);
        let diff_ids: Vec<_> = layers().map(|layer| layer.diff_id.clone()).collect();
        self.lease_during(work, &diff_ids)?;
        for layer in layers() {
            if !self.has_layer(&layer.diff_id)? {
                let path = &archive.blob(&layer.blob)?.path;
                let added = self.add_layer(File::open(path).at(path)?, &layer.diff_id, disk);
                added.map_err(|error| error.context(format!("layer {}", layer.blob.short())))?;
            }
        }
        Ok(images)
    }
}

pub(crate) struct ArchivedImage {
    name: Option<String>,
    digest: Digest,
    pub(crate) manifest: Manifest,
}

fn named(
    images: Vec<ArchivedImage>,
    tag: Option<Reference>,
) -> Result<Vec<(Reference, ArchivedImage)>, Error> {
    if let Some(tag) = tag {
        let digests: BTreeSet<_> = images.iter().map(|image| &image.digest).collect();
        if digests.len() > 1 {
            return Err(Error::invalid(format_args!(
                "--tag names one image, and the archive has {}",
                digests.len()
            )));
        }
        return Ok([tag].into_iter().zip(images).collect());
    }
    let name = |image: ArchivedImage| match &image.name {
        Some(name) => Ok((Reference::parse(name)?, image)),
        None => Err(Error::invalid(
            "the archive does not name its image: give it a name with --tag NAME:TAG",
        )),
    };
    images.into_iter().map(name).collect()
}

/// An entry of `manifest.json`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct SavedImage {
    config: String,
    #[serde(default, deserialize_with = "nullable")]
    repo_tags: Vec<String>,
    #[serde(default, deserialize_with = "nullable")]
    layers: Vec<String>,
}

struct Member {
    path: PathBuf,
    digest: Digest,
    size: u64,
}

impl Member {
    fn read(&self, subject: &str) -> Result<Vec<u8>, Error> {
        match self.size > MAX_DOCUMENT_BYTES {
            true => Err(oversized(subject)),
            false => fs::read(&self.path).at(&self.path),
        }
    }
}

#[derive(Default)]
pub(crate) struct Archive {
    files: BTreeMap<String, Member>,
    /// `docker save` writes a repeated layer as a link to the first.
    links: BTreeMap<String, String>,
}

/// A member's name without `.`, `..` and empty parts.
fn normalized(name: &str) -> String {
    let mut parts = Vec::new();
    for part in name.split('/') {
        match part {
            "" | "." => {}
            ".." => drop(parts.pop()),
            part => parts.push(part),
        }
    }
    parts.join("/")
}

impl Archive {
    pub(crate) fn spool(source: impl Read, dir: &Path, disk: &Disk) -> Result<Self, Error> {
        let mut plain = decompress(source).map_err(Error::unreadable)?;
        let mut tar = TarReader::new(&mut plain);
        let mut archive = Self::default();
        let mut buffer = vec![0; BUFFER_BYTES];
        for number in 0..MAX_MEMBERS {
            let Some(entry) = tar.next_entry().map_err(Error::unreadable)? else {
                // This checks gzip's checksum, and spares the writer of a pipe its SIGPIPE.
                let mut trailer = plain.take(MAX_TRAILER_BYTES);
                io::copy(&mut trailer, &mut io::sink()).map_err(Error::unreadable)?;
                return Ok(archive);
            };
            if entry.path.len().max(entry.link.len()) > MAX_NAME_BYTES {
                continue;
            }
            let name = normalized(&String::from_utf8_lossy(&entry.path));
            let link = String::from_utf8_lossy(&entry.link);
            match entry.kind {
                EntryKind::File => {
                    disk.require(entry.size)?;
                    let path = dir.join(number.to_string());
                    let mut content = DigestReader::new(&mut tar);
                    let file = File::create(&path).at(&path)?;
                    disk.copy(&mut content, &file, &path, &mut buffer)?;
                    let digest = content.finish(0).map_err(Error::unreadable)?;
                    let size = entry.size;
                    archive.files.insert(name, Member { path, digest, size });
                }
                EntryKind::Symlink => {
                    let target = normalized(&format!("{name}/../{link}"));
                    archive.links.insert(name, target);
                }
                EntryKind::HardLink => drop(archive.links.insert(name, normalized(&link))),
                _ => {}
            }
        }
        Err(Error::invalid(format_args!(
            "the archive has more than {MAX_MEMBERS} members: make it with docker save, not docker export"
        )))
    }

    fn member(&self, name: &str) -> Result<&Member, Error> {
        let name = normalized(name);
        let member = self.files.get(self.links.get(&name).unwrap_or(&name));
        member.ok_or_else(|| Error::invalid(format_args!("the archive lacks {name}")))
    }

    fn blob(&self, digest: &Digest) -> Result<&Member, Error> {
        if let Some(member) = self.files.values().find(|it| it.digest == *digest) {
            return Ok(member);
        }
        let damaged = self.member(&format!("blobs/sha256/{}", digest.hex()))?;
        Err(Error::invalid(format_args!(
            "wrong digest: blob {digest} of the archive has {}",
            damaged.digest
        )))
    }

    /// Docker 25 and later write both formats into one archive. The OCI one has the digests that registries know.
    fn images(&self) -> Result<Vec<ArchivedImage>, Error> {
        let mut images = Vec::new();
        if let Ok(index) = self.member("index.json") {
            let index: Document = parse("index.json", &index.read("index.json")?)?;
            images = self.oci_images(index.manifests)?;
        }
        if images.is_empty()
            && let Ok(list) = self.member("manifest.json")
        {
            images = self.saved_images(parse("manifest.json", &list.read("manifest.json")?)?)?;
        }
        if images.is_empty() {
            return Err(Error::invalid(
                "the archive has no image in index.json or manifest.json: make it with docker save, not docker export",
            ));
        }
        Ok(images)
    }

    fn oci_images(&self, mut entries: Vec<Descriptor>) -> Result<Vec<ArchivedImage>, Error> {
        let name = |entry: &Descriptor| {
            let full = entry.annotations.get("io.containerd.image.name");
            // The standard annotation is often a bare tag, which names no repository.
            let standard = entry.annotations.get("org.opencontainers.image.ref.name");
            let standard = standard.filter(|name| name.contains(['/', ':']));
            full.or(standard).cloned()
        };
        let fits = |entry: &Descriptor| {
            let platform = entry.platform.as_ref();
            platform.is_none_or(|platform| platform.rank(host_architecture()).is_some())
        };
        // Attestations and other platforms' manifests stand beside the images.
        if entries.iter().any(|entry| name(entry).is_some()) {
            entries.retain(|entry| name(entry).is_some());
        }
        let served: BTreeSet<_> = entries.iter().filter(|it| fits(it)).map(name).collect();
        entries.retain(|entry| fits(entry) || !served.contains(&name(entry)));
        let image = |entry: Descriptor| {
            Ok(ArchivedImage {
                name: name(&entry),
                manifest: Manifest::resolve(&self.manifest(&entry.digest)?, self)?,
                digest: entry.digest,
            })
        };
        entries.into_iter().map(image).collect()
    }

    /// This format has no manifest to hash, so the digest is the configuration's: Docker's image ID.
    fn saved_images(&self, list: Vec<SavedImage>) -> Result<Vec<ArchivedImage>, Error> {
        let mut images = Vec::new();
        for saved in list {
            let config = self.member(&saved.config)?;
            let blob = |name: &String| self.member(name).map(|it| (it.digest.clone(), it.size));
            let blobs: Result<Vec<_>, _> = saved.layers.iter().map(blob).collect();
            let manifest = Manifest::assemble(&config.read(&saved.config)?, &blobs?, None, self)?;
            let mut names: Vec<_> = saved.repo_tags.into_iter().map(Some).collect();
            if names.is_empty() {
                names.push(None);
            }
            images.extend(names.into_iter().map(|name| ArchivedImage {
                name,
                digest: config.digest.clone(),
                manifest: manifest.clone(),
            }));
        }
        Ok(images)
    }
}

impl Source for Archive {
    fn manifest(&self, digest: &Digest) -> Result<Vec<u8>, Error> {
        // `docker save` writes the whole index, but only the platforms that were pulled.
        let subject = format!("the image for linux/{}", host_architecture());
        let member = self.blob(digest).map_err(|error| error.context(subject))?;
        member.read("the manifest")
    }

    fn config(&self, descriptor: &Descriptor) -> Result<Vec<u8>, Error> {
        self.blob(&descriptor.digest)?.read("the configuration")
    }
}
