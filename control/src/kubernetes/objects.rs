//! The chart's Secrets and its ConfigMap, as files.

use std::{collections::BTreeMap, fs, path::Path};

use anyhow::{Context, ensure};
use k8s_openapi::{
    ByteString,
    api::core::v1::{ConfigMap, Pod, Secret},
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use kube::{Api, Client, api::PostParams};
use netmanager_api::dial::HostPort;
use weft_agent_driver::kubernetes_config::NetworkPolicies;
use weft_identity::Role;
use weft_lead::authority;

use crate::credentials::admin_role;

pub(super) const AUTHORITY: &str = "weft-authority";
pub(super) const LEADS: &str = "weft-leads";
pub(super) const AGENT: &str = "weft-agent";
pub(super) const ADMIN: &str = "weft-admin";

/// Files by their names.
pub(super) type Contents = BTreeMap<String, Vec<u8>>;

pub(super) fn read(dir: &Path, prefix: &str) -> anyhow::Result<Contents> {
    let mut files = Contents::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        files.insert(format!("{prefix}{name}"), fs::read(&path)?);
    }
    Ok(files)
}

pub(super) fn write(dir: &Path, files: &Contents) -> anyhow::Result<()> {
    use weft_identity::files::write_new;
    fs::create_dir_all(dir)?;
    for (name, content) in files {
        ensure!(
            !name.contains('/'),
            "the Secret's data key {name:?} is not a valid file name"
        );
        write_new(&dir.join(name), content, 0o600)?;
    }
    Ok(())
}

/// The objects of a namespace.
pub(super) struct Objects {
    pub(super) secrets: Api<Secret>,
    pub(super) maps: Api<ConfigMap>,
    pub(super) pods: Api<Pod>,
    pub(super) namespace: String,
}

impl Objects {
    pub(super) fn new(client: &Client, namespace: &str) -> Self {
        Self {
            secrets: Api::namespaced(client.clone(), namespace),
            maps: Api::namespaced(client.clone(), namespace),
            pods: Api::namespaced(client.clone(), namespace),
            namespace: namespace.to_owned(),
        }
    }

    pub(super) async fn read(&self, name: &str) -> anyhow::Result<Option<Contents>> {
        let secret = self.secrets.get_opt(name).await;
        let secret = secret.with_context(|| format!("failed to read Secret {name}"))?;
        Ok(secret.map(|secret| {
            let data = secret.data.unwrap_or_default().into_iter();
            data.map(|(name, ByteString(content))| (name, content))
                .collect()
        }))
    }

    pub(super) async fn make(&self, name: &str, files: Contents) -> anyhow::Result<()> {
        let data = files.into_iter();
        let secret = Secret {
            metadata: metadata(name),
            data: Some(
                data.map(|(name, content)| (name, ByteString(content)))
                    .collect(),
            ),
            ..Secret::default()
        };
        let made = self.secrets.create(&PostParams::default(), &secret).await;
        made.with_context(|| format!("failed to create Secret {name}"))?;
        println!("created Secret {name}");
        Ok(())
    }

    /// Makes a Secret with a certificate from the CA in `ca`, unless it exists.
    pub(super) async fn certify(&self, ca: &Path, secret: &str, role: Role) -> anyhow::Result<()> {
        if self.read(secret).await?.is_none() {
            let dir = tempfile::tempdir()?;
            let out = dir.path().join(secret);
            authority::issue(ca, role, &out)?;
            self.make(secret, read(&out, "")?).await?;
        }
        Ok(())
    }

    /// Makes the Secrets with the admin's and the leads' certificates, unless they exist.
    pub(super) async fn certify_leads(&self, ca: &Path, names: &[String]) -> anyhow::Result<()> {
        self.certify(ca, ADMIN, admin_role()).await?;
        if self.read(LEADS).await?.is_some() {
            return Ok(());
        }
        let (dir, mut all) = (tempfile::tempdir()?, Contents::new());
        for name in names {
            let out = dir.path().join(name);
            authority::delegate(ca, name, &out)?;
            all.extend(read(&out, &format!("{name}."))?);
        }
        for name in ["ca.crt", "mesh.json"] {
            all.insert(name.to_owned(), fs::read(ca.join(name))?);
        }
        self.make(LEADS, all).await
    }

    /// Publishes the authorities that verify the agent, and the addresses of leads outside this cluster.
    pub(super) async fn publish(
        &self,
        authorities: &str,
        leads: &[HostPort],
    ) -> anyhow::Result<()> {
        if self.maps.get_opt(AUTHORITY).await?.is_some() {
            return Ok(());
        }
        let leads: Vec<_> = leads.iter().map(ToString::to_string).collect();
        let data = [
            ("ca.crt", authorities.to_owned()),
            ("leads", leads.join(",")),
            (NetworkPolicies::VARIABLE, "enforce".to_owned()),
            (NetworkPolicies::GOALS_VARIABLE, "enforce".to_owned()),
        ];
        let map = ConfigMap {
            metadata: metadata(AUTHORITY),
            data: Some(data.map(|(name, text)| (name.to_owned(), text)).into()),
            ..ConfigMap::default()
        };
        let made = self.maps.create(&PostParams::default(), &map).await;
        made.context("failed to create ConfigMap weft-authority")?;
        Ok(())
    }
}

fn metadata(name: &str) -> ObjectMeta {
    ObjectMeta {
        name: Some(name.to_owned()),
        ..ObjectMeta::default()
    }
}
