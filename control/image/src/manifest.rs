//! Indexes, manifests and configurations of OCI and Docker images, and the choice of this host's platform.
//!
//! ```text
//!  index --platform--> manifest --> configuration (command, diff IDs)
//!                               \-> layers (compressed blobs)
//! ```

use std::collections::{BTreeMap, BTreeSet};

use control_model::goal::runtime::{Probe, ProbeCheck};
use control_model::text::listed;
use serde::{Deserialize, Deserializer, Serialize, de::DeserializeOwned};

use crate::{
    digest::Digest,
    error::{Error, ErrorKind},
};

/// The size of manifest that the distribution specification asks clients to accept.
pub(crate) const MAX_DOCUMENT_BYTES: u64 = 4 << 20;
/// More layers do not fit into the one page of overlayfs's mount options.
const MAX_LAYERS: usize = 127;
const MAX_INDEX_DEPTH: usize = 4;
/// Architectures go into the leads' log. Go knows fewer.
const MAX_ARCHITECTURES: usize = 32;

/// This host's architecture by its OCI name.
#[must_use]
pub fn host_architecture() -> &'static str {
    oci_architecture(std::env::consts::ARCH)
}

fn oci_architecture(name: &str) -> &str {
    match name {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        "x86" | "i386" => "386",
        "powerpc64" => "ppc64le",
        "loongarch64" => "loong64",
        name => name,
    }
}

/// The part of an image's configuration that describes its process.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Config {
    pub entrypoint: Vec<String>,
    pub cmd: Vec<String>,
    /// `NAME=VALUE`.
    pub env: Vec<String>,
    pub user: String,
    pub working_dir: String,
    /// A name such as `SIGQUIT`, a number, or empty.
    pub stop_signal: String,
    pub volumes: Vec<String>,
    /// An image that a release before 0.3.0 stored has none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub healthcheck: Option<Probe>,
}

/// Go writes `null` for an empty list or map.
pub(crate) fn nullable<'de, D: Deserializer<'de>, T: Default + Deserialize<'de>>(
    deserializer: D,
) -> Result<T, D::Error> {
    Option::deserialize(deserializer).map(Option::unwrap_or_default)
}

pub(crate) fn parse<T: DeserializeOwned>(subject: &str, bytes: &[u8]) -> Result<T, Error> {
    serde_json::from_slice(bytes)
        .map_err(|error| Error::invalid(format_args!("{subject} is malformed: {error}")))
}

#[derive(Clone, Debug, Deserialize)]
pub(crate) struct Descriptor {
    pub(crate) digest: Digest,
    pub(crate) size: u64,
    pub(crate) platform: Option<Platform>,
    #[serde(default, deserialize_with = "nullable")]
    pub(crate) annotations: BTreeMap<String, String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Platform {
    os: String,
    architecture: String,
    #[serde(deserialize_with = "nullable")]
    variant: String,
}

impl Platform {
    /// `None` for other systems, and for attestations, whose platform is `unknown/unknown`.
    fn linux_architecture(&self) -> Option<&str> {
        let name = oci_architecture(&self.architecture);
        let is_name = (1..=16).contains(&name.len()) && name.chars().all(char::is_alphanumeric);
        let is_linux = self.os == "linux" || self.os.is_empty();
        (is_linux && is_name && name != "unknown").then_some(name)
    }

    /// The preference for this platform on a host, lowest first; `None` if it does not run there.
    pub(crate) fn rank(&self, host: &str) -> Option<u8> {
        self.linux_architecture().filter(|name| *name == host)?;
        match (host, self.variant.trim_start_matches('v')) {
            ("arm", "7" | "") | ("arm64", "8" | "8.0" | "") | ("amd64", "1" | "") => Some(0),
            ("arm", "6") | ("amd64", "2") => Some(1),
            // A higher level needs a newer processor, so it is the last resort.
            _ => Some(2),
        }
    }
}

/// An index or a manifest.
#[derive(Debug, Deserialize)]
pub(crate) struct Document {
    #[serde(default, rename = "schemaVersion")]
    schema_version: u32,
    #[serde(default, deserialize_with = "nullable")]
    pub(crate) manifests: Vec<Descriptor>,
    config: Option<Descriptor>,
    #[serde(default, deserialize_with = "nullable")]
    layers: Vec<Descriptor>,
}

#[derive(Deserialize)]
struct ConfigFile {
    #[serde(flatten)]
    platform: Platform,
    #[serde(default, deserialize_with = "nullable")]
    config: Process,
    rootfs: Option<RootFs>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Process {
    entrypoint: Option<Vec<String>>,
    cmd: Option<Vec<String>>,
    env: Option<Vec<String>>,
    user: Option<String>,
    working_dir: Option<String>,
    stop_signal: Option<String>,
    volumes: Option<BTreeMap<String, serde::de::IgnoredAny>>,
    healthcheck: Option<Healthcheck>,
}

/// Docker's extension of the configuration. Times are nanoseconds, and 0 is the default.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Healthcheck {
    #[serde(deserialize_with = "nullable")]
    test: Vec<String>,
    interval: i64,
    timeout: i64,
    retries: i64,
}

impl Healthcheck {
    fn probe(self) -> Option<Probe> {
        let or = |value: i64, default| {
            u32::try_from(value)
                .ok()
                .filter(|it| *it > 0)
                .unwrap_or(default)
        };
        let seconds = |ns: i64| or(ns.saturating_add(999_999_999) / 1_000_000_000, 30);
        let command = match self.test.split_first().filter(|it| !it.1.is_empty())? {
            (form, rest) if form == "CMD" => rest.to_vec(),
            (form, rest) if form == "CMD-SHELL" => {
                [&["/bin/sh".to_owned(), "-c".to_owned()], rest].concat()
            }
            _ => return None,
        };
        Some(Probe {
            check: ProbeCheck::Exec { command },
            initial_delay_s: 0,
            period_s: seconds(self.interval),
            timeout_s: seconds(self.timeout),
            failure_threshold: or(self.retries, 3),
            success_threshold: 1,
        })
    }
}

#[derive(Deserialize)]
struct RootFs {
    #[serde(default, deserialize_with = "nullable")]
    diff_ids: Vec<Digest>,
}

/// The source of an image's documents. It verifies each against its digest.
pub(crate) trait Source {
    fn manifest(&self, digest: &Digest) -> Result<Vec<u8>, Error>;
    fn config(&self, descriptor: &Descriptor) -> Result<Vec<u8>, Error>;
    /// Learns the image's architectures, before a platform is chosen.
    fn found(&self, _architectures: &BTreeSet<String>) {}
}

#[derive(Clone, Debug)]
pub(crate) struct Layer {
    /// The digest and size as it is transferred.
    pub(crate) blob: Digest,
    pub(crate) size: u64,
    /// The digest of the plain tar.
    pub(crate) diff_id: Digest,
}

/// The image for this host.
#[derive(Clone, Debug)]
pub(crate) struct Manifest {
    pub(crate) architectures: BTreeSet<String>,
    pub(crate) config: Config,
    /// Topmost first. A repeated layer appears at its highest place only, where it hides its other copies.
    pub(crate) layers: Vec<Layer>,
}

impl Manifest {
    /// Follows an index or a manifest down to this host's image.
    pub(crate) fn resolve(root: &[u8], source: &impl Source) -> Result<Self, Error> {
        let mut document: Document = parse("the manifest", root)?;
        let mut architectures = None;
        for _ in 0..MAX_INDEX_DEPTH {
            if document.schema_version == 1 {
                let message = "the manifest has Docker's obsolete schema 1: push the image again";
                return Err(Error::invalid(message));
            }
            if let Some(config) = &document.config {
                if config.size > MAX_DOCUMENT_BYTES {
                    return Err(oversized("the configuration"));
                }
                let blobs = document.layers.iter();
                let blobs: Vec<_> = blobs.map(|it| (it.digest.clone(), it.size)).collect();
                return Self::assemble(&source.config(config)?, &blobs, architectures, source);
            }
            let platforms = || document.manifests.iter().flat_map(|it| &it.platform);
            if architectures.is_none() && platforms().next().is_some() {
                architectures =
                    Some(linux_architectures(platforms())).inspect(|it| source.found(it));
            }
            let entry = choose(&document.manifests, host_architecture())?;
            document = parse("the manifest", &source.manifest(&entry.digest)?)?;
        }
        Err(Error::invalid("the indexes are nested too deeply"))
    }

    /// Joins a configuration with its blobs' digests and sizes, lowest first. `architectures` are those of the index.
    pub(crate) fn assemble(
        config: &[u8],
        blobs: &[(Digest, u64)],
        architectures: Option<BTreeSet<String>>,
        source: &impl Source,
    ) -> Result<Self, Error> {
        let file: ConfigFile = parse("the configuration", config)?;
        let Some(RootFs { diff_ids }) = file.rootfs else {
            let message = "it is not a container image: its configuration has no rootfs";
            return Err(Error::invalid(message));
        };
        // The index is trusted, since a cross-built image often has its builder's architecture in its configuration.
        let is_chosen = architectures
            .as_ref()
            .is_some_and(|it| it.contains(host_architecture()));
        let architectures = architectures.unwrap_or_else(|| {
            let own = linux_architectures([&file.platform].into_iter());
            source.found(&own);
            own
        });
        if !is_chosen && file.platform.rank(host_architecture()).is_none() {
            return Err(no_platform([&file.platform].into_iter()));
        }
        if diff_ids.len() != blobs.len() {
            return Err(Error::invalid(format_args!(
                "the manifest has {} layers, and the configuration {}",
                blobs.len(),
                diff_ids.len()
            )));
        }
        let mut seen = BTreeSet::new();
        let layers = diff_ids.into_iter().zip(blobs.iter().cloned()).rev();
        let layers: Vec<_> = layers
            .filter(|(diff_id, _)| seen.insert(diff_id.clone()))
            .map(|(diff_id, (blob, size))| Layer {
                blob,
                size,
                diff_id,
            })
            .collect();
        if layers.len() > MAX_LAYERS {
            return Err(Error::invalid(format_args!(
                "it has {} layers, the limit is {MAX_LAYERS}",
                layers.len()
            )));
        }
        let process = file.config;
        let config = Config {
            entrypoint: process.entrypoint.unwrap_or_default(),
            cmd: process.cmd.unwrap_or_default(),
            env: process.env.unwrap_or_default(),
            user: process.user.unwrap_or_default(),
            working_dir: process.working_dir.unwrap_or_default(),
            stop_signal: process.stop_signal.unwrap_or_default(),
            volumes: process.volumes.unwrap_or_default().into_keys().collect(),
            healthcheck: process.healthcheck.and_then(Healthcheck::probe),
        };
        Ok(Self {
            architectures,
            config,
            layers,
        })
    }

    pub(crate) fn diff_ids(&self) -> Vec<Digest> {
        self.layers.iter().map(|it| it.diff_id.clone()).collect()
    }
}

pub(crate) fn oversized(subject: &str) -> Error {
    let most = MAX_DOCUMENT_BYTES >> 20;
    Error::invalid(format_args!("{subject} is larger than {most} MiB"))
}

/// The best entry for the host. One without a platform may fit; its configuration will tell.
fn choose<'a>(entries: &'a [Descriptor], host: &str) -> Result<&'a Descriptor, Error> {
    let rank = |entry: &Descriptor| match &entry.platform {
        Some(platform) => platform.rank(host),
        None => Some(u8::MAX),
    };
    let fitting = entries.iter().filter(|entry| rank(entry).is_some());
    let best = fitting.min_by_key(|entry| rank(entry));
    best.ok_or_else(|| match entries.is_empty() {
        true => Error::invalid("the manifest names no image"),
        false => no_platform(entries.iter().flat_map(|entry| &entry.platform)),
    })
}

fn linux_architectures<'a>(platforms: impl Iterator<Item = &'a Platform>) -> BTreeSet<String> {
    let names: BTreeSet<_> = platforms.filter_map(Platform::linux_architecture).collect();
    let names = names.into_iter().take(MAX_ARCHITECTURES);
    names.map(str::to_owned).collect()
}

fn no_platform<'a>(platforms: impl Iterator<Item = &'a Platform>) -> Error {
    let names: BTreeSet<_> = platforms
        .filter(|it| it.os != "unknown")
        .map(|it| format!("{}/{}", it.os, it.architecture))
        .collect();
    let message = format!(
        "it is built for {}, and this host is linux/{}",
        listed(names.iter().map(String::as_str)),
        host_architecture()
    );
    Error::new(ErrorKind::Platform, message)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_index_gives_each_host_its_best_variant() {
        let names = [
            "unknown/unknown/",
            "windows/amd64/",
            "linux/amd64/v3",
            "linux/amd64/",
            "linux/arm/v5",
            "linux/arm/v7",
            "linux/arm/v6",
            "linux/arm64/v9",
            "linux/arm64/v8",
        ];
        let entry = |name: &str| {
            let parts: Vec<_> = name.split('/').collect();
            let platform = json!({"os": parts[0], "architecture": parts[1], "variant": parts[2]});
            let entry = json!({"digest": Digest::of(name), "size": 1, "platform": platform});
            serde_json::from_value::<Descriptor>(entry).unwrap()
        };
        let entries = names.map(entry);
        for (host, best) in [
            ("amd64", "linux/amd64/"),
            ("arm", "linux/arm/v7"),
            ("arm64", "linux/arm64/v8"),
        ] {
            assert_eq!(choose(&entries, host).unwrap().digest, Digest::of(best));
        }
        let missing = choose(&entries, "riscv64").unwrap_err();
        assert_eq!(missing.kind, ErrorKind::Platform);
        let found = linux_architectures(entries.iter().flat_map(|it| &it.platform));
        assert_eq!(Vec::from_iter(found), ["amd64", "arm", "arm64"]);
    }
}
