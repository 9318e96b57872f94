//! `weft kubernetes`: the check of a cluster, a context for its mesh, and the Helm chart's jobs, which make `helm install` sufficient.
//!
//! ```text
//!  with leads --> Secret weft-authority   the mesh's key: `renew` needs it
//!                 Secret weft-leads       NAME.tls.crt, NAME.tls.key, NAME.issuer.crt, NAME.issuer.key; ca.crt, mesh.json
//!                 Secret weft-admin       a user's certificate
//!  always     --> Secret weft-agent       the agent's certificate
//!                 ConfigMap weft-authority  ca.crt, by which nodes know the agent
//! ```
//!
//! A rerun keeps existing objects and creates the missing ones. `renew` runs daily, and `leave` before
//! `helm uninstall` deletes the objects.

mod check;
mod context;
mod group;
mod join;
mod leave;
mod member;
mod objects;
mod renew;
mod target;

use std::{fs, path::Path};

use anyhow::{Context, ensure};
use clap::{Args, Subcommand};
use control_model::name::Name;
use futures::StreamExt;
use ipnet::Ipv4Net;
use kube::Client;
use netmanager_api::dial::HostPort;
use weft_identity::Role;
use weft_lead::authority::{self, DEFAULT_PREFIX4, MeshOptions};

use self::{
    group::Group,
    join::Join,
    leave::{Leave, Withdraw},
    member::{Member, RollBack, Shrink},
    objects::{AGENT, AUTHORITY, Contents, LEADS, Objects, read, write},
    renew::Renew,
    target::Target,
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
    /// Removes all but the first of a cluster's leads from the group, before the chart stops their pods.
    #[command(hide = true)]
    Shrink(Shrink),
    /// Takes a cluster's lead out of the group, before Helm goes back to a revision without it.
    #[command(hide = true)]
    RollBack(RollBack),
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
    /// The address at which other clusters reach this cluster's only lead.
    #[arg(long, value_name = "HOST:PORT")]
    advertise: Option<HostPort>,
    /// The mesh's IPv4 space, /12 to /16.
    #[arg(long, value_name = "PREFIX", default_value_t = DEFAULT_PREFIX4)]
    prefix4: Ipv4Net,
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
                    .context("found no Kubernetes API server (run in a pod, or set KUBECONFIG)")
            };
            match self {
                Self::Check(check) => check.run().await,
                Self::Context(context) => context.run().await,
                Self::Forward => forward(client().await?).await,
                Self::Init(init) => init.run(&client().await?).await,
                Self::Join(join) => join.run(&client().await?).await,
                Self::Shrink(shrink) => shrink.run(&client().await?).await,
                Self::RollBack(back) => back.run(&client().await?).await,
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
    let mut relays = weft_agent_host::network::PortRelays::open()?;
    let mut versions = weft_agent_kubernetes::forwarded_ports(client);
    while let Some(ports) = versions.next().await {
        match ports {
            // The exit takes this pod out of the Services, whose visitors would reach the port's holder.
            Ok(ports) => relays.set(&ports)?,
            Err(error) => tracing::warn!(
                %error,
                help = "harmless if rare; else check the Kubernetes API, and restore missing rights with helm upgrade",
                "failed to watch ConfigMap weft-ports"
            ),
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
        let dir = tempfile::tempdir()?;
        let ca = dir.path().join("ca");
        match objects.read(AUTHORITY).await? {
            Some(files) => write(&ca, &files)?,
            None if objects.read(LEADS).await?.is_some() => {
                println!("the mesh already exists, and its CA key is kept outside of the cluster");
                return self.advertise(&objects).await;
            }
            None => {
                let mesh_options = MeshOptions {
                    name: self.mesh.clone(),
                    prefix4: Some(self.prefix4),
                    prefix6: None,
                };
                authority::init(&ca, &mesh_options)?;
                objects.make(AUTHORITY, read(&ca, "")?).await?;
            }
        }
        objects.certify_leads(&ca, &self.leads).await?;
        let cluster = self.cluster.clone();
        objects.certify(&ca, AGENT, Role::Agent { cluster }).await?;
        let authorities = fs::read_to_string(ca.join("ca.crt"))?;
        objects.publish(&authorities, &[]).await?;
        self.advertise(&objects).await
    }

    async fn advertise(&self, objects: &Objects) -> anyhow::Result<()> {
        let Some((address, name)) = self.advertise.as_ref().zip(self.leads.first()) else {
            return Ok(());
        };
        let mut group = Group::of(objects, &[]).await?;
        Member {
            name,
            address,
            objects,
        }
        .ensure(&mut group)
        .await
    }
}

/// Writes the CA of a lead's cluster into `dir`.
pub(crate) fn copy_authority(
    kube_context: Option<String>,
    namespace: Option<Name>,
    dir: &Path,
) -> anyhow::Result<()> {
    let namespace = namespace.map_or_else(|| target::NAMESPACE.parse(), Ok)?;
    let target = Target {
        kube_context,
        namespace,
    };
    let namespace = target.namespace.as_str();
    let read = async |client: &Client| {
        let files = Objects::new(client, namespace).read(AUTHORITY).await?;
        write(
            dir,
            &files.with_context(|| format!("namespace {namespace} has no Secret {AUTHORITY}"))?,
        )
    };
    crate::client::runtime()?.block_on(target.read(read))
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
            advertise: None,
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
