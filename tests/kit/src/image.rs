//! Builds layers, images and archives.

use std::{collections::BTreeMap, io::Write};

use flate2::{Compression, write::GzEncoder};
use nix::unistd::{getegid, geteuid};
use serde_json::{Value, json};
use tar::{Builder, EntryType, Header};

pub const OTHER_ARCHITECTURE: &str = "s390x";

pub fn digest(bytes: &[u8]) -> String {
    let digest = ring::digest::digest(&ring::digest::SHA256, bytes);
    format!("sha256:{}", hex::encode(digest))
}

/// A header that any user can unpack. The name is not checked.
pub fn header(kind: EntryType, name: &str, size: usize) -> Header {
    let mut header = Header::new_gnu();
    header.set_mode(0o755);
    header.set_uid(geteuid().as_raw().into());
    header.set_gid(getegid().as_raw().into());
    header.set_entry_type(kind);
    header.set_size(size as u64);
    header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
    header.set_cksum();
    header
}

pub fn append_link(builder: &mut Builder<Vec<u8>>, name: &str, target: &str) {
    let mut link = header(EntryType::Symlink, name, 0);
    builder.append_link(&mut link, name, target).unwrap();
}

pub fn files<N: AsRef<str>, C: AsRef<[u8]>>(files: &[(N, C)]) -> Builder<Vec<u8>> {
    let mut builder = Builder::new(Vec::new());
    for (name, content) in files {
        let content = content.as_ref();
        let header = header(EntryType::Regular, name.as_ref(), content.len());
        builder.append(&header, content).unwrap();
    }
    builder
}

pub fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(bytes).unwrap();
    encoder.finish().unwrap()
}

#[derive(Clone)]
pub struct Layer {
    pub blob: Vec<u8>,
    pub diff_id: String,
}

impl Layer {
    pub fn plain(builder: Builder<Vec<u8>>) -> Self {
        let blob = builder.into_inner().unwrap();
        let diff_id = digest(&blob);
        Self { blob, diff_id }
    }

    pub fn file(name: &str, content: impl AsRef<[u8]>) -> Self {
        Self::plain(files(&[(name, content)]))
    }

    pub fn gzipped(mut self) -> Self {
        self.blob = gzip(&self.blob);
        self
    }

    pub fn digest(&self) -> String {
        digest(&self.blob)
    }
}

pub fn config(architecture: &str, layers: &[Layer]) -> Vec<u8> {
    let process = json!({
        "Entrypoint": ["/entry"], "Cmd": null, "Env": ["A=1"], "User": "web",
        "WorkingDir": "/srv", "StopSignal": "SIGQUIT", "Volumes": {"/data": {}},
    });
    config_of(architecture, &process, layers)
}

/// An image's configuration, with `process` as its `config` object.
pub fn config_of(architecture: &str, process: &Value, layers: &[Layer]) -> Vec<u8> {
    let diff_ids: Vec<_> = layers.iter().map(|layer| &layer.diff_id).collect();
    let rootfs = json!({"type": "layers", "diff_ids": diff_ids});
    let file =
        json!({"os": "linux", "architecture": architecture, "config": process, "rootfs": rootfs});
    file.to_string().into_bytes()
}

/// Blobs and manifests by digest.
#[derive(Clone, Default)]
pub struct Content(pub BTreeMap<String, Vec<u8>>);

impl Content {
    /// Returns the descriptor.
    pub fn add(&mut self, bytes: &[u8]) -> Value {
        self.0.insert(digest(bytes), bytes.to_vec());
        json!({"digest": digest(bytes), "size": bytes.len()})
    }

    pub fn image(&mut self, architecture: &str, layers: &[Layer]) -> Value {
        let config = self.add(&config(architecture, layers));
        let layers: Vec<_> = layers.iter().map(|layer| self.add(&layer.blob)).collect();
        let manifest = json!({"schemaVersion": 2, "config": config, "layers": layers});
        self.add(manifest.to_string().as_bytes())
    }

    /// An index with an attestation, and an image per architecture whose file `arch` names it.
    pub fn index(&mut self, architectures: &[&str]) -> Value {
        let mut attestation = self.add(b"{}");
        attestation["platform"] = json!({"os": "unknown", "architecture": "unknown"});
        let mut entries = vec![attestation];
        for name in architectures {
            let mut entry = self.image(name, &[Layer::file("arch", name).gzipped()]);
            entry["platform"] = json!({"os": "linux", "architecture": name});
            entries.push(entry);
        }
        let index = json!({"schemaVersion": 2, "manifests": entries});
        self.add(index.to_string().as_bytes())
    }

    pub fn oci_archive(&self, entries: &[Value]) -> Vec<u8> {
        let member = |(digest, blob): (&String, &Vec<u8>)| {
            (
                format!("./blobs/{}", digest.replace(':', "/")),
                blob.clone(),
            )
        };
        let mut members: Vec<_> = self.0.iter().map(member).collect();
        let index = json!({"schemaVersion": 2, "manifests": entries});
        members.push(("index.json".to_owned(), index.to_string().into_bytes()));
        files(&members).into_inner().unwrap()
    }
}
