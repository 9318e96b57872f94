//! `weft kubernetes`: the Helm chart's one-off jobs, which make `helm install` sufficient.
//!
//! ```text
//!  init  --> Secret weft-authority   the mesh's key: keep it, or move it out of the cluster
//!            Secret weft-leads       NAME.tls.crt, NAME.tls.key, NAME.issuer.crt, NAME.issuer.key; ca.crt, mesh.json
//!            Secret weft-admin       a user's certificate
//!  both  --> Secret weft-agent       the agent's certificate
//!            ConfigMap weft-authority  ca.crt, by which nodes know the agent
//! ```
//!
//! A rerun keeps existing objects and creates the missing ones. `leave` runs before `helm uninstall` deletes the
//! objects.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, ensure};
use clap::{Args, Subcommand};
use control_api::join::JoinString;
use ipnet::Ipv4Net;
use k8s_openapi::{
    ByteString,
    api::{
        apps::v1::{DaemonSet, Deployment},
        core::v1::{ConfigMap, Container, Secret},
    },
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use kube::{
    Api, Client,
    api::{DeleteParams, Patch, PatchParams, PostParams},
    runtime::wait::delete::delete_and_finalize,
};
use netmanager_api::{
    dial::HostPort,
    identity::{Access, Role},
};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout};
use weft_lead::authority::{self, DEFAULT_PREFIX4, MeshOptions};

use crate::daemon::runtime;

const AUTHORITY: &str = "weft-authority";
const LEADS: &str = "weft-leads";
const AGENT: &str = "weft-agent";
const ADMIN: &str = "weft-admin";

/// Prepares a Kubernetes cluster for the chart's other parts.
#[derive(Debug, Subcommand)]
pub(crate) enum Kubernetes {
    /// Makes a mesh whose leads run in this cluster.
    Init(Init),
    /// Joins an existing mesh; the join string is read from a file.
    Join(Join),
    /// Removes every node from the mesh before the chart is uninstalled.
    Leave(Leave),
    /// Prints the CustomResourceDefinition of MeshApplication.
    Crd,
}

#[derive(Debug, Args)]
pub(crate) struct Leave {
    /// The namespace of the chart.
    #[arg(long, value_name = "NAMESPACE")]
    namespace: String,
    /// A namespace that is open to Weft: its annotations, DNS names and finalizers are removed there.
    #[arg(long, value_name = "NAMESPACE")]
    open: Vec<String>,
}

#[derive(Debug, Args)]
pub(crate) struct Init {
    /// The mesh's name.
    #[arg(long, value_name = "NAME", default_value = "weft")]
    mesh: String,
    /// This cluster's name.
    #[arg(long, value_name = "NAME")]
    cluster: String,
    /// The leads' names.
    #[arg(long = "lead", value_name = "NAME", required = true)]
    leads: Vec<String>,
    /// The mesh's IPv4 space, /12 to /16.
    #[arg(long, value_name = "PREFIX", default_value_t = DEFAULT_PREFIX4)]
    prefix4: Ipv4Net,
    /// The namespace of the Secrets.
    #[arg(long, value_name = "NAMESPACE")]
    namespace: String,
}

#[derive(Debug, Args)]
pub(crate) struct Join {
    /// The file with the join string (weft cluster join-string).
    #[arg(long, value_name = "FILE")]
    string: PathBuf,
    /// The namespace of the Secrets.
    #[arg(long, value_name = "NAMESPACE")]
    namespace: String,
}

impl Kubernetes {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        runtime()?.block_on(async {
            let client = async || {
                Client::try_default()
                    .await
                    .context("found no Kubernetes API server")
            };
            match self {
                Self::Init(init) => init.run(&client().await?).await,
                Self::Join(join) => join.run(&client().await?).await,
                Self::Leave(leave) => leave.run(&client().await?).await,
                Self::Crd => {
                    print!(
                        "{}",
                        serde_saphyr::to_string(&control_core::goal::crd::definition())?
                    );
                    Ok(())
                }
            }
        })
    }
}

/// Files by their names.
type Contents = BTreeMap<String, Vec<u8>>;

impl Init {
    async fn run(&self, client: &Client) -> anyhow::Result<()> {
        let objects = Objects::new(client, &self.namespace);
        let dir = tempdir()?;
        let ca = dir.path().join("ca");
        match objects.read(AUTHORITY).await? {
            Some(files) => write(&ca, &files)?,
            None if objects.read(LEADS).await?.is_some() => {
                println!("the mesh is there, and its key is kept outside of the cluster");
                return Ok(());
            }
            None => {
                let wish = MeshOptions {
                    name: self.mesh.clone(),
                    prefix4: Some(self.prefix4),
                    prefix6: None,
                };
                authority::init(&ca, &wish)?;
                objects.make(AUTHORITY, read(&ca, "")?).await?;
            }
        }
        let issue = |role: Role, name: &str| -> anyhow::Result<Contents> {
            let out = dir.path().join(name);
            authority::issue(&ca, role, &out)?;
            read(&out, "")
        };
        if objects.read(LEADS).await?.is_none() {
            let mut all = Contents::new();
            for name in &self.leads {
                let out = dir.path().join(name);
                authority::delegate(&ca, name, &out)?;
                all.extend(read(&out, &format!("{name}."))?);
            }
            for name in ["ca.crt", "mesh.json"] {
                all.insert(name.to_owned(), fs::read(ca.join(name))?);
            }
            objects.make(LEADS, all).await?;
        }
        if objects.read(AGENT).await?.is_none() {
            let role = Role::Agent {
                cluster: self.cluster.clone(),
            };
            objects.make(AGENT, issue(role, "agent")?).await?;
        }
        if objects.read(ADMIN).await?.is_none() {
            let role = Role::User {
                name: "admin".to_owned(),
                access: Access::Admin,
            };
            objects.make(ADMIN, issue(role, "admin")?).await?;
        }
        let authorities = fs::read_to_string(ca.join("ca.crt"))?;
        objects.publish(&authorities, &[]).await
    }
}

impl Join {
    async fn run(&self, client: &Client) -> anyhow::Result<()> {
        let objects = Objects::new(client, &self.namespace);
        let string = fs::read_to_string(&self.string);
        let string = string.with_context(|| format!("failed to read {}", self.string.display()))?;
        let leads = string.parse::<JoinString>()?.leads;
        let files = match objects.read(AGENT).await? {
            Some(files) => files,
            None => {
                let dir = tempdir()?;
                let out = dir.path().join("agent");
                let member = weft_agent::join::join(&string, &out).await?;
                println!("this cluster is {}", member.identity);
                let files = read(&out, "")?;
                objects.make(AGENT, files.clone()).await?;
                files
            }
        };
        let authorities = files.get("ca.crt");
        let authorities = authorities.context("Secret weft-agent has no ca.crt")?;
        let authorities = String::from_utf8_lossy(authorities);
        objects.publish(&authorities, &leads).await
    }
}

/// The DaemonSet of the NetManagers.
const NETMANAGER: &str = "weft-netmanager";
/// Polling interval and timeout while the nodes leave; an unavailable node never cleans up.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const PATIENCE: Duration = Duration::from_secs(120);

impl Leave {
    async fn run(&self, client: &Client) -> anyhow::Result<()> {
        // The agent would put everything back.
        let agents: Api<Deployment> = Api::namespaced(client.clone(), &self.namespace);
        if agents.get_opt(AGENT).await?.is_some() {
            let ended = timeout(
                PATIENCE,
                delete_and_finalize(agents, AGENT, &DeleteParams::foreground()),
            )
            .await;
            ended.context("Deployment weft-agent does not end")??;
        }
        for namespace in &self.open {
            // Deleting a namespace also deletes this job's permissions in it.
            if let Err(error) = weft_agent::driver::kubernetes::withdraw(client, namespace).await {
                eprintln!(
                    "namespace {namespace} may keep annotations and finalizers of Weft: {error}"
                );
            }
        }
        self.remove_nodes(client).await
    }

    /// Cleans up through the NetManagers' own pods, which have the privileges and mounts for it.
    async fn remove_nodes(&self, client: &Client) -> anyhow::Result<()> {
        let sets: Api<DaemonSet> = Api::namespaced(client.clone(), &self.namespace);
        let Some(set) = sets.get_opt(NETMANAGER).await? else {
            println!("there is no DaemonSet {NETMANAGER}");
            return Ok(());
        };
        let pod = set.spec.and_then(|spec| spec.template.spec);
        let runs = pod.and_then(|pod| pod.containers.into_iter().next());
        let runs = runs.context("DaemonSet weft-netmanager has no container")?;
        let patch = Patch::Strategic(leaving(&runs)?);
        let set = sets
            .patch(NETMANAGER, &PatchParams::default(), &patch)
            .await?;
        let wanted = set.metadata.generation.unwrap_or_default();
        let end = Instant::now() + PATIENCE;
        loop {
            let status = sets.get(NETMANAGER).await?.status.unwrap_or_default();
            let all = status.desired_number_scheduled;
            let done = status
                .updated_number_scheduled
                .unwrap_or(0)
                .min(status.number_ready);
            if status.observed_generation >= Some(wanted) && done >= all {
                println!("{done} nodes have left the mesh");
                return Ok(());
            }
            ensure!(
                Instant::now() < end,
                "{done} of {all} nodes have left the mesh within {} s: on the others run weft-netmanager remove",
                PATIENCE.as_secs()
            );
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Turns a NetManager's pod into one that removes what it made, and then waits.
fn leaving(runs: &Container) -> anyhow::Result<Value> {
    let said = runs.command.iter().flatten();
    let kept = said.filter(|word| {
        let options = ["--state=", "--tunnels=", "--cni-bin=", "--cni-conf="];
        options.iter().any(|option| word.starts_with(option))
    });
    let command: Vec<&str> = ["weft-netmanager", "remove"]
        .into_iter()
        .chain(kept.map(String::as_str))
        .collect();
    let mut leaves = serde_json::to_value(runs)?;
    leaves["name"] = json!("leave");
    leaves["command"] = json!(command);
    Ok(json!({ "spec": {
        "updateStrategy": { "rollingUpdate": { "maxUnavailable": "100%", "maxSurge": 0 } },
        "template": { "spec": {
            "initContainers": [leaves],
            "containers": [{ "name": runs.name, "command": ["sleep", "2147483647"] }],
        }},
    }}))
}

fn tempdir() -> anyhow::Result<Folder> {
    let path = std::env::temp_dir().join(format!("weft-{}", std::process::id()));
    fs::create_dir(&path).with_context(|| format!("failed to make {}", path.display()))?;
    Ok(Folder(path))
}

/// A temporary folder, removed with its keys on drop.
struct Folder(PathBuf);

impl Folder {
    fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_all(&self.0) {
            tracing::warn!(path = %self.0.display(), %error, "keys are left in this folder");
        }
    }
}

fn read(dir: &Path, prefix: &str) -> anyhow::Result<Contents> {
    let mut files = Contents::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        files.insert(format!("{prefix}{name}"), fs::read(&path)?);
    }
    Ok(files)
}

fn write(dir: &Path, files: &Contents) -> anyhow::Result<()> {
    use netmanager_api::identity::files::write_new;
    fs::create_dir_all(dir)?;
    for (name, content) in files {
        ensure!(!name.contains('/'), "{name:?} is no file's name");
        write_new(&dir.join(name), content, 0o600)?;
    }
    Ok(())
}

/// The objects of a namespace.
struct Objects {
    secrets: Api<Secret>,
    maps: Api<ConfigMap>,
}

impl Objects {
    fn new(client: &Client, namespace: &str) -> Self {
        Self {
            secrets: Api::namespaced(client.clone(), namespace),
            maps: Api::namespaced(client.clone(), namespace),
        }
    }

    async fn read(&self, name: &str) -> anyhow::Result<Option<Contents>> {
        let secret = self.secrets.get_opt(name).await;
        let secret = secret.with_context(|| format!("failed to read Secret {name}"))?;
        Ok(secret.map(|secret| {
            let data = secret.data.unwrap_or_default().into_iter();
            data.map(|(name, ByteString(content))| (name, content))
                .collect()
        }))
    }

    async fn make(&self, name: &str, files: Contents) -> anyhow::Result<()> {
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
        made.with_context(|| format!("failed to make Secret {name}"))?;
        println!("made Secret {name}");
        Ok(())
    }

    /// Publishes the authorities that verify the agent, and the addresses of leads outside this cluster.
    async fn publish(&self, authorities: &str, leads: &[HostPort]) -> anyhow::Result<()> {
        if self.maps.get_opt(AUTHORITY).await?.is_some() {
            return Ok(());
        }
        let leads: Vec<_> = leads.iter().map(ToString::to_string).collect();
        let data = [
            ("ca.crt", authorities.to_owned()),
            ("leads", leads.join(",")),
        ];
        let map = ConfigMap {
            metadata: metadata(AUTHORITY),
            data: Some(data.map(|(name, text)| (name.to_owned(), text)).into()),
            ..ConfigMap::default()
        };
        let made = self.maps.create(&PostParams::default(), &map).await;
        made.context("failed to make ConfigMap weft-authority")?;
        Ok(())
    }
}

fn metadata(name: &str) -> ObjectMeta {
    ObjectMeta {
        name: Some(name.to_owned()),
        ..ObjectMeta::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_leaves_with_the_folders_and_rights_that_it_ran_with() {
        let words = [
            "weft-netmanager",
            "run",
            "--node=$(NODE)",
            "--state=/s",
            "--cni-bin=/b",
            "--cni-conf=/c",
        ];
        let runs: Container = serde_json::from_value(json!({
            "name": "netmanager", "image": "i", "command": words,
            "volumeMounts": [{ "name": "state", "mountPath": "/s" }],
        }))
        .unwrap();
        let patch = leaving(&runs).unwrap();
        let leaves = &patch["spec"]["template"]["spec"]["initContainers"][0];
        let command = [
            "weft-netmanager",
            "remove",
            "--state=/s",
            "--cni-bin=/b",
            "--cni-conf=/c",
        ];
        assert_eq!(leaves["command"], json!(command));
        assert_eq!(leaves["volumeMounts"][0]["mountPath"], "/s");
        assert_eq!(leaves["image"], "i");
    }
}
