//! `weft kubernetes join`: the chart's job in a cluster that joins.
//!
//! A lead joins before the agent does, so a cluster whose lead fails leaves no trace in the mesh.

use std::{fs, path::PathBuf};

use anyhow::{Context, ensure};
use clap::Args;
use control_api::{
    http::{Changed, InvitationRequest},
    join::{JoinString, LeadJoinString, NoJoinString},
};
use control_model::goal::decode;
use kube::Client;
use netmanager_api::dial::HostPort;
use weft_agent::certificates::join::{fetch_sealed_ca, redeem};
use weft_identity::fingerprints_of_file;
use weft_lead::authority::seal;

use super::{
    group::Group,
    member::Member,
    objects::{AGENT, AUTHORITY, LEADS, Objects, read, write},
};
use crate::{client::ApiRequest, credentials::random_secret};

/// The lifetime of the token that the job makes for its own agent; longer than all waits for the lead.
const TOKEN_MINUTES: u64 = 30;

#[derive(Debug, Args)]
pub(crate) struct Join {
    /// The file with the join string (weft cluster join-string).
    #[arg(long, value_name = "FILE")]
    string: PathBuf,
    /// The Kubernetes namespace of Weft's certificate Secrets.
    #[arg(long, value_name = "NAMESPACE")]
    namespace: String,
    /// The chart's name for this cluster, which its lead gets too.
    #[arg(long, value_name = "NAME")]
    cluster: Option<String>,
    /// The address at which other clusters reach this cluster's lead.
    #[arg(long, value_name = "HOST:PORT", requires = "cluster")]
    advertise: Option<HostPort>,
}

impl Join {
    pub(super) async fn run(&self, client: &Client) -> anyhow::Result<()> {
        let objects = Objects::new(client, &self.namespace);
        let string = fs::read(&self.string).and_then(|bytes| Ok(decode(&bytes)?));
        let string = string.with_context(|| format!("failed to read {}", self.string.display()))?;
        let LeadJoinString { mut join, ca_key } = string.parse()?;
        let has_joined = objects.read(AGENT).await?.is_some();
        match self.cluster.as_ref().zip(self.advertise.as_ref()) {
            None => ensure!(ca_key.is_none() || has_joined, NoJoinString::ForLead),
            Some((name, address)) => {
                ensure!(
                    name == join.cluster.as_str(),
                    "the value cluster is {name}, but the join string is for cluster {0}: set cluster={0}",
                    join.cluster
                );
                certify(&objects, &join, ca_key.as_deref()).await?;
                let mut group = Group::of(&objects, &join.leads).await?;
                if !has_joined {
                    // The string's own token may expire meanwhile. This request also fails if another cluster has the name.
                    join.secret = random_secret()?;
                    let request = InvitationRequest {
                        hash: join.hash(),
                        minutes: TOKEN_MINUTES,
                        sealed: None,
                    };
                    let path = format!("/v1/clusters/{name}/invitation");
                    let _: Changed = group.ask(&ApiRequest::post(&path).json(&request)?).await?;
                }
                Member {
                    name,
                    address,
                    objects: &objects,
                }
                .ensure(&mut group)
                .await?;
            }
        }
        if !has_joined {
            let dir = tempfile::tempdir()?;
            let out = dir.path().join("agent");
            println!(
                "this cluster joined as {}",
                redeem(&join, None, &out).await?
            );
            objects.make(AGENT, read(&out, "")?).await?;
        }
        let files = objects.read(AGENT).await?.unwrap_or_default();
        let authorities = files
            .get("ca.crt")
            .context("Secret weft-agent has no ca.crt")?;
        objects
            .publish(&String::from_utf8_lossy(authorities), &join.leads)
            .await
    }
}

/// Makes the Secrets of the CA, the admin and the lead, unless an earlier run has.
async fn certify(objects: &Objects, join: &JoinString, ca_key: Option<&str>) -> anyhow::Result<()> {
    let name = join.cluster.to_string();
    let dir = tempfile::tempdir()?;
    let ca = dir.path().join("ca");
    let (leads, authority) = (objects.read(LEADS).await?, objects.read(AUTHORITY).await?);
    let agent = objects.read(AGENT).await?;
    for (secret, files) in [(AGENT, &agent), (LEADS, &leads), (AUTHORITY, &authority)] {
        let Some(files) = files else { continue };
        write(&dir.path().join(secret), files)?;
        let trusted = fingerprints_of_file(&dir.path().join(secret).join("ca.crt"))?;
        // After a rotation of the CA, a member's old string names none of them.
        let is_member = agent.is_some() && leads.is_some();
        ensure!(
            is_member || trusted.iter().any(|it| join.authorities.contains(it)),
            "Secret {secret} is of another mesh than the join string: back it up if you need it, uninstall, and delete namespace {}",
            objects.namespace
        );
    }
    if let Some(leads) = leads {
        ensure!(
            leads.contains_key(&format!("{name}.tls.crt")),
            "Secret {LEADS} of an earlier install has no certificate for {name}: uninstall, and delete namespace {} and the lead's volume",
            objects.namespace
        );
        return Ok(());
    }
    match authority {
        Some(files) => write(&ca, &files)?,
        None => {
            let key = ca_key.with_context(|| format!(
                "leads.advertise is set, but the join string makes no lead: make one with weft cluster join-string {name} --as-lead"
            ))?;
            let sealed = fetch_sealed_ca(join)
                .await
                .context("failed to fetch the CA with the join string (if it has expired or was used, pass a new one with helm upgrade)")?;
            seal::unseal_ca(&sealed, key, &ca)?;
            objects.make(AUTHORITY, read(&ca, "")?).await?;
        }
    }
    objects.certify_leads(&ca, &[name]).await
}
