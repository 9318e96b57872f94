//! Debian's `docker-registry` with TLS, for tests that pull images.
//!
//! Images are written straight into its storage, so that they can be added from outside its network namespace.

pub(crate) mod images;
mod layer;

use std::{
    fs,
    net::IpAddr,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result};
use serde_json::{Value, json};
use weft_rig::command::output;

use self::{images::Image, layer::sha256};

/// The host behind image names that name none.
pub(crate) const DOCKER_HUB: &str = "registry-1.docker.io";
/// The only login of a registry with [`Access::Password`].
pub(crate) const LOGIN: &str = "puller:pull-secret";
/// [`LOGIN`] with bcrypt, which is all that the registry reads.
const HTPASSWD: &str = "puller:$2y$04$abcdefghijklmnopqrstuuH5wTQzvC3Zall/mZjSDa23DrVdMWhT6";
const MEDIA_TYPE: &str = "application/vnd.oci.image";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    Open,
    Password,
}

/// A registry's storage, authority and certificate.
#[derive(Debug)]
pub(crate) struct Registry {
    dir: PathBuf,
}

impl Registry {
    /// Makes an empty registry in `dir`, with a certificate for these host names and addresses.
    pub(crate) fn create(dir: &Path, names: &[&str]) -> Result<Self> {
        if dir.exists() {
            fs::remove_dir_all(dir)?;
        }
        fs::create_dir_all(dir).with_context(|| format!("failed to make {}", dir.display()))?;
        let name = |name: &&str| match name.parse::<IpAddr>() {
            Ok(_) => format!("IP:{name}"),
            Err(_) => format!("DNS:{name}"),
        };
        let names = names.iter().map(name).collect::<Vec<_>>().join(",");
        let issue = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2";
        let script = format!(
            "{issue} -subj /CN=registry-ca -keyout ca.key -out ca.crt 2>openssl.log
             {issue} -subj /CN=registry -keyout tls.key -out tls.crt -CA ca.crt -CAkey ca.key \
                 -addext basicConstraints=CA:false -addext subjectAltName={names} 2>openssl.log"
        );
        output(Command::new("sh").args(["-ec", &script]).current_dir(dir))?;
        fs::write(dir.join("htpasswd"), HTPASSWD)?;
        Ok(Self {
            dir: dir.to_owned(),
        })
    }

    /// The PEM file of its authority.
    pub(crate) fn ca(&self) -> PathBuf {
        self.dir.join("ca.crt")
    }

    /// The command line that serves it at `IP:PORT`.
    pub(crate) fn command(&self, listen: &str, access: Access) -> Result<Vec<String>> {
        let file = |name: &str| self.dir.join(name);
        let mut config = json!({
            "version": "0.1",
            "log": { "level": "warn" },
            "storage": { "filesystem": { "rootdirectory": self.dir } },
            "http": { "addr": listen, "tls": { "certificate": file("tls.crt"), "key": file("tls.key") } },
        });
        if access == Access::Password {
            config["auth"] = json!({ "htpasswd": { "realm": "test", "path": file("htpasswd") } });
        }
        let path = file(&format!("config-{access:?}.yaml"));
        fs::write(&path, config.to_string())?;
        let words = ["docker-registry", "serve", &path.to_string_lossy()];
        Ok(words.map(str::to_owned).into())
    }

    /// Points a tag at an index with the image as its only platform, and returns the index's digest.
    pub(crate) fn add(&self, repository: &str, tag: &str, image: &Image) -> Result<String> {
        let put = |links, kind: &str, content: &[u8]| self.put((repository, links), kind, content);
        let (mut layers, mut diff_ids) = (Vec::new(), Vec::new());
        for layer in &image.layers {
            let kind = format!("layer.v1.tar+{}", layer.compression);
            layers.push(put("_layers", &kind, &layer.blob)?);
            diff_ids.push(&layer.diff_id);
        }
        let platform = json!({ "architecture": image.architecture, "os": "linux" });
        let mut config = platform.clone();
        config["config"] = image.config.clone();
        config["rootfs"] = json!({ "type": "layers", "diff_ids": diff_ids });
        let config = put("_layers", "config.v1+json", config.to_string().as_bytes())?;
        let revision = |kind: &str, mut body: Value| {
            body["schemaVersion"] = json!(2);
            body["mediaType"] = json!(format!("{MEDIA_TYPE}.{kind}"));
            put("_manifests/revisions", kind, body.to_string().as_bytes())
        };
        let manifest = json!({ "config": config, "layers": layers });
        let mut manifest = revision("manifest.v1+json", manifest)?;
        manifest["platform"] = platform;
        let index = revision("index.v1+json", json!({ "manifests": [manifest] }))?;
        let digest = index["digest"].as_str().unwrap_or_default();
        let link = format!("repositories/{repository}/_manifests/tags/{tag}/current/link");
        self.write(&link, digest.as_bytes())?;
        Ok(digest.to_owned())
    }

    /// Stores a blob, links it into a folder of the repository and returns its descriptor.
    fn put(&self, (repository, links): (&str, &str), kind: &str, content: &[u8]) -> Result<Value> {
        let digest = sha256(content)?;
        let (path, hex) = (digest.replace(':', "/"), &digest["sha256:".len()..]);
        self.write(&format!("blobs/sha256/{}/{hex}/data", &hex[..2]), content)?;
        let link = format!("repositories/{repository}/{links}/{path}/link");
        self.write(&link, digest.as_bytes())?;
        let media_type = format!("{MEDIA_TYPE}.{kind}");
        Ok(json!({ "mediaType": media_type, "digest": digest, "size": content.len() }))
    }

    fn write(&self, path: &str, content: &[u8]) -> Result<()> {
        let path = self.dir.join("docker/registry/v2").join(path);
        fs::create_dir_all(path.parent().expect("the path is below the storage"))?;
        fs::write(&path, content).with_context(|| format!("failed to write {}", path.display()))
    }
}
