//! Pulls from mock registries on loopback, loads and collection, through the crate's public interface.
#![expect(clippy::unwrap_used, reason = "a test's helpers fail as the test does")]

mod access;
mod collection;
mod faults;
mod load;
mod mock;
mod privileged;
mod pull;
mod uploads;

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use control_model::secret::Value;
use serde_json::json;
use tempfile::TempDir;
use weft_image::{
    Error, ErrorKind, Image, Pull, PullJob, PullSecret, PullStatus, Request, Settings, Store,
};
use weft_testkit::{
    image::{Content, Layer},
    wait::retry,
};

/// An OCI archive of one named image for this host.
fn archive(name: &str, layers: &[Layer]) -> Vec<u8> {
    let mut content = Content::default();
    let mut entry = content.image(weft_image::host_architecture(), layers);
    entry["annotations"] = json!({"io.containerd.image.name": name});
    content.oci_archive(&[entry])
}

fn wait_for<T>(mut condition: impl FnMut() -> Option<T>) -> T {
    let attempt = || condition().ok_or("the condition never held");
    retry(Duration::from_secs(120), Duration::from_millis(10), attempt)
}

fn finish(mut pull: Pull) -> PullStatus {
    wait_for(|| Some(pull.poll()).filter(|status| status.outcome.is_some()))
}

fn request(image: &str) -> Request {
    Request {
        image: image.to_owned(),
        pinned: None,
        secrets: Vec::new(),
    }
}

fn with_secrets(request: &Request, values: &[&str]) -> Request {
    let secret = |value: &&str| PullSecret {
        name: "login".to_owned(),
        value: Value::new(value.as_bytes()),
    };
    Request {
        secrets: values.iter().map(secret).collect(),
        ..request.clone()
    }
}

fn pinned(request: &Request, image: &Image) -> Request {
    Request {
        pinned: Some(image.resolved.clone()),
        ..request.clone()
    }
}

/// The content of a file in the topmost layer that has it.
fn read(image: &Image, name: &str) -> Vec<u8> {
    let mut layers = image.layers.iter();
    let found = layers.find_map(|layer| fs::read(image.layer_dir.join(layer).join(name)).ok());
    found.unwrap()
}

#[track_caller]
fn assert_fails<T: std::fmt::Debug>(result: Result<T, Error>, kind: ErrorKind, reason: &str) {
    let error = result.unwrap_err();
    assert_eq!(error.kind, kind, "{error}");
    assert!(error.message.contains(reason), "{error}");
}

/// A host's store and settings.
struct Host {
    dir: TempDir,
    store: Store,
    settings: Settings,
    environment: Vec<(&'static str, String)>,
    netns: Option<PathBuf>,
}

impl Host {
    fn new() -> Self {
        Self::under(&std::env::temp_dir())
    }

    /// The settings make the outcome independent of how full this machine's disk is.
    fn under(parent: &Path) -> Self {
        let dir = tempfile::tempdir_in(parent).unwrap();
        Self {
            store: Store::open(dir.path()).unwrap(),
            settings: Settings {
                reserve_percent: 0,
                gc_high_percent: 100,
                ..Settings::default()
            },
            environment: Vec::new(),
            netns: None,
            dir,
        }
    }

    fn command(&self) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_weft-pull"));
        command.env_clear().envs(self.environment.clone());
        command
    }

    fn job(&self, holder: &str, request: &Request) -> PullJob {
        PullJob {
            store: self.store.clone(),
            settings: self.settings.clone(),
            holder: holder.to_owned(),
            request: request.clone(),
            netns: self.netns.clone(),
        }
    }

    fn start(&self, holder: &str, request: &Request) -> Pull {
        Pull::spawn(self.command(), &self.job(holder, request)).unwrap()
    }

    fn pull(&self, request: &Request) -> Result<Image, Error> {
        finish(self.start("pod", request)).outcome.unwrap()
    }

    fn entries(&self, dir: &str) -> Vec<PathBuf> {
        let entries = fs::read_dir(self.dir.path().join(dir)).unwrap();
        entries.map(|entry| entry.unwrap().path()).collect()
    }

    fn downloaded_bytes(&self) -> u64 {
        let dirs = self.entries("downloads");
        let files = dirs.iter().flat_map(fs::read_dir).flatten().flatten();
        files.flat_map(|it| it.metadata()).map(|it| it.len()).sum()
    }

    #[track_caller]
    fn assert_empty(&self) {
        for dir in ["images", "tags", "leases", "layers", "downloads", "tmp"] {
            assert_eq!(self.entries(dir), [] as [PathBuf; 0]);
        }
    }
}
