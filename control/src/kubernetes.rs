//! `weft kubernetes`: the check of a cluster, a context for its mesh, and the Helm chart's jobs, which make `helm install` sufficient.
//!
//! ```text
//!  init  --> Secret weft-authority   the mesh's key: `renew` needs it
//!            Secret weft-leads       NAME.tls.crt, NAME.tls.key, NAME.issuer.crt, NAME.issuer.key; ca.crt, mesh.json
//!            Secret weft-admin       a user's certificate
//!  both  --> Secret weft-agent       the agent's certificate
//!            ConfigMap weft-authority  ca.crt, by which nodes know the agent
//! ```
//!
//! A rerun keeps existing objects and creates the missing ones. `renew` runs daily, and `leave` before
//! `helm uninstall` deletes the objects.

mod check;
mod context;
mod leave;
mod objects;
mod renew;
mod target;

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, ensure};
use clap::{Args, Subcommand};
use control_api::join::JoinString;
use futures::StreamExt;
use ipnet::Ipv4Net;
use kube::Client;
use weft_identity::{Access, Role};
use weft_lead::authority::{self, DEFAULT_PREFIX4, MeshOptions};

use self::{
    leave::{Leave, Withdraw},
    objects::{ADMIN, AGENT, AUTHORITY, Contents, LEADS, Objects, read, write},
    renew::Renew,
};
use crate::daemon::runtime;

/// Prepares a Kubernetes cluster for the chart's other parts.
#[derive(Debug, Subcommand)]
pub(crate) enum Kubernetes {
    /// Reads a cluster, and prints the chart values that it needs and what must change.
    Check(check::Check),
    /// Makes a context for the mesh whose leads run in a cluster, and prints its address and certificates as shell variables.
    Context(context::MakeContext),
    /// Relays this node's published ports to their VIPs.
    #[command(hide = true)]
    Forward,
    /// Makes a mesh whose leads run in this cluster.
    #[command(hide = true)]
    Init(Init),
    /// Joins an existing mesh; the join string is read from a file.
    #[command(hide = true)]
    Join(Join),
    /// Renews the certificates that `init` made, once they are due.
    #[command(hide = true)]
    Renew(Renew),
    /// Removes every node from the mesh before the chart is uninstalled.
    #[command(hide = true)]
    Leave(Leave),
    /// Removes annotations, DNS names and finalizers from namespaces that are no longer open to Weft.
    #[command(hide = true)]
    Withdraw(Withdraw),
    /// Prints the CustomResourceDefinition of MeshApplication.
    #[command(hide = true)]
    Crd,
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
    /// The Kubernetes namespace of Weft's certificate Secrets.
    #[arg(long, value_name = "NAMESPACE")]
    namespace: String,
}

#[derive(Debug, Args)]
pub(crate) struct Join {
    /// The file with the join string (weft cluster join-string).
    #[arg(long, value_name = "FILE")]
    string: PathBuf,
    /// The Kubernetes namespace of Weft's certificate Secrets.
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
                Self::Check(check) => check.run().await,
                Self::Context(context) => context.run().await,
                Self::Forward => forward(client().await?).await,
                Self::Init(init) => init.run(&client().await?).await,
                Self::Join(join) => join.run(&client().await?).await,
                Self::Renew(renew) => renew.run(&client().await?).await,
                Self::Leave(leave) => leave.run(&client().await?).await,
                Self::Withdraw(withdraw) => withdraw.run(&client().await?).await,
                Self::Crd => {
                    print!(
                        "{}",
                        serde_saphyr::to_string(&control_model::goal::crd::definition())?
                    );
                    Ok(())
                }
            }
        })
    }
}

async fn forward(client: Client) -> anyhow::Result<()> {
    let mut forwarder = weft_agent_host::network::Forwarder::open()?;
    let mut versions = weft_agent_kubernetes::forwarded_ports(client);
    while let Some(ports) = versions.next().await {
        match ports {
            // The exit takes this pod out of the Services, whose visitors would reach the port's holder.
            Ok(ports) => forwarder.set(&ports)?,
            Err(error) => tracing::warn!(%error, "failed to watch ConfigMap weft-ports"),
        }
    }
    Ok(())
}

impl Init {
    /// Fails if the Secret of an earlier install lacks one of the leads.
    fn check(&self, files: &Contents) -> anyhow::Result<()> {
        for name in &self.leads {
            ensure!(
                files.contains_key(&format!("{name}.tls.crt")),
                "leads.count is {}, but Secret {LEADS} of an earlier install has no certificate for {name}: \
                 restore the earlier count, or delete Weft's namespace to start a new mesh",
                self.leads.len()
            );
        }
        Ok(())
    }

    async fn run(&self, client: &Client) -> anyhow::Result<()> {
        let objects = Objects::new(client, &self.namespace);
        if let Some(files) = objects.read(LEADS).await? {
            self.check(&files)?;
        }
        let dir = tempdir()?;
        let ca = dir.path().join("ca");
        match objects.read(AUTHORITY).await? {
            Some(files) => write(&ca, &files)?,
            None if objects.read(LEADS).await?.is_some() => {
                println!("the mesh already exists, and its CA key is kept outside of the cluster");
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
                let member = weft_agent::certificates::join::join(&string, &out).await?;
                println!("this cluster joined as {}", member.identity);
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

fn tempdir() -> anyhow::Result<Folder> {
    let path = std::env::temp_dir().join(format!("weft-{}", std::process::id()));
    fs::create_dir(&path).with_context(|| format!("failed to create {}", path.display()))?;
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
            tracing::warn!(path = %self.0.display(), %error, "failed to delete a temporary directory that holds private keys");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leads_without_certificates_are_refused() {
        let init = |leads: &[&str]| Init {
            mesh: "weft".to_owned(),
            cluster: "berlin".to_owned(),
            leads: leads.iter().map(|it| (*it).to_owned()).collect(),
            prefix4: DEFAULT_PREFIX4,
            namespace: "weft-system".to_owned(),
        };
        let files = Contents::from([("weft-lead-0.tls.crt".to_owned(), Vec::new())]);
        init(&["weft-lead-0"]).check(&files).unwrap();
        let error = init(&["weft-lead-0", "weft-lead-1"]).check(&files);
        let error = error.unwrap_err().to_string();
        assert!(error.contains("leads.count is 2"), "{error}");
        assert!(error.contains("weft-lead-1"), "{error}");
    }
}
