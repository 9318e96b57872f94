//! `weft join`, `weft node join` and `weft node join-string`: a host becomes a node in one command.
//!
//! ```text
//!  check the host, its credentials, its settings and the network --> certificates --> settings --> units --> ready
//! ```
//!
//! Nothing changes before all checks have passed. Every later step can be repeated, so the same command resumes.

pub(crate) mod cluster;
pub(crate) mod host;
pub(crate) mod lead;
pub(crate) mod network;
pub(crate) mod node;
pub(crate) mod settings;

use std::io::{BufRead, IsTerminal, Read, stdin};

use anyhow::{Context, ensure};
use clap::Args;
use control_api::join::{AgentListener, JoinString, NoJoinString, NodeJoinString, address_list};
use control_model::name::Name;
use netmanager_api::dial::HostPort;
use weft_agent::certificates::join::{JoinError, certify_node, node_status, redeem};
use weft_identity::{Identity, Role};

use self::{
    cluster::ClusterOptions,
    host::{AGENT, Host, NETMANAGER, NODE, Start, WORKER},
    lead::LeadOptions,
    node::NodeOptions,
    settings::{Settings, WORKER_ENV, WORKER_YAML},
};
use crate::{
    admin::{
        as_lead::{AsLead, check_routable},
        clusters::Invite,
    },
    client::{ApiRequest, runtime},
};

/// Far above the length of a string with seven leads.
const MAX_STRING_BYTES: u64 = 16 * 1024;

#[derive(Debug, Args)]
pub(crate) struct InviteNode {
    #[command(flatten)]
    invite: Invite,
    /// The agent's address as the joining host reaches it; defaults to those of the agent's host.
    #[arg(
        long,
        value_name = "HOST:PORT",
        value_delimiter = ',',
        conflicts_with = "withdraw"
    )]
    agent: Vec<HostPort>,
    #[command(flatten)]
    lead: AsLead,
}

impl InviteNode {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let Self {
            invite,
            mut agent,
            lead,
        } = self;
        let cluster = &invite.name;
        let path = format!("/v1/clusters/{cluster}/node-invitations");
        if invite.withdraw {
            return invite.withdraw_at(&path);
        }
        let about = format!("/v1/clusters/{cluster}/agent");
        let listener: AgentListener = invite.common.leads.ask(&ApiRequest::get(&about))?;
        ensure!(
            listener.takes_hosts,
            "the agent of cluster {cluster} admits no further hosts: it runs on Kubernetes, so add the node there"
        );
        if agent.is_empty() {
            agent.extend(listener.addresses.into_iter().map(HostPort::from));
        }
        ensure!(
            !agent.is_empty(),
            "the agent of cluster {cluster} listens only on loopback, or has no connected node on its host: set LISTEN=0.0.0.0:7001 in \
             its /etc/weft/agent.env and restart it, or name its address with --agent HOST:PORT"
        );
        let join = invite.new_string()?;
        let leads = &invite.common.leads;
        let (ca_key, sealed) = lead.seal(&join, leads)?.unzip();
        // A host may share the pods' network.
        if lead.as_lead
            && let Err(error) = check_routable(&leads.ask(&ApiRequest::get("/v1/leads"))?)
        {
            eprintln!("warning: {error}, unless the new host reaches its pods");
        }
        let string = NodeJoinString {
            join,
            agents: agent,
            ca_key,
        };
        let usage = "on the new host, run as root: weft node join STRING";
        invite.hand_out(
            &path,
            (string.join.hash(), sealed),
            (&string.to_string(), usage),
            || Ok(()),
        )
    }
}

/// The string of the command line, or else a line of standard input.
fn read_string(typed: Option<&str>) -> anyhow::Result<String> {
    if let Some(text) = typed.filter(|it| *it != "-") {
        return Ok(text.to_owned());
    }
    if stdin().is_terminal() {
        eprintln!("paste the join string:");
    }
    let mut line = String::new();
    let read = stdin().lock().take(MAX_STRING_BYTES).read_line(&mut line);
    read.context("failed to read standard input")?;
    Ok(line)
}

/// Uses the string, unless a lead has accepted the host's `current` certificate. So an expired or revoked one is replaced.
fn join_unless_member(
    current: Option<Result<(), JoinError>>,
    redeem: impl FnOnce() -> Result<Identity, JoinError>,
) -> anyhow::Result<Start> {
    match current {
        Some(Ok(())) => return Ok(Start::Keep),
        Some(Err(rejected)) => redeem().with_context(|| {
            format!(
                "this host's certificate was not accepted: {rejected}\njoining again failed too"
            )
        })?,
        None => redeem()?,
    };
    Ok(Start::Restart)
}

#[derive(Debug, Args)]
pub(crate) struct JoinNode {
    /// The output of weft node join-string; by default it is read from standard input, where no other user sees it.
    string: Option<String>,
    #[command(flatten)]
    node: NodeOptions,
    #[command(flatten)]
    lead: LeadOptions,
    #[command(flatten)]
    host: Host,
}

impl JoinNode {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let NodeJoinString {
            join,
            agents,
            ca_key,
        } = read_string(self.string.as_deref())?.parse()?;
        let (host, runtime) = (&self.host, runtime()?);
        host.check()?;
        self.lead.check_string(ca_key.is_some())?;
        // A host that runs an agent is a node already, perhaps of another cluster.
        if let Some(key) = &ca_key
            && host.holder(AGENT, &join.authorities, |_| true)?.is_some()
            && let Some(Role::Node { cluster, node }) =
                host.holder(NODE, &join.authorities, |_| true)?
        {
            self.lead.plan(host, &join, &node)?.start(key)?;
            return host.print_result(serde_json::json!({ "cluster": cluster, "node": node }));
        }
        host.refuse_credentials(AGENT)?;
        let held = host.node_name(&join.authorities, &join.cluster)?;
        let name = self.node.name(held.as_deref())?;
        host.check_worker_state(&join.cluster, &name)?;
        let (agent, source) = runtime.block_on(network::first_reachable(&agents))?;

        let mut settings = Settings::new(host);
        let values = [
            ("AGENT", agent.to_string()),
            ("LEADS", address_list(&join.leads)),
        ];
        settings.env(WORKER_ENV, &values, &[])?;
        let driver = self.node.driver_yaml(&name, "/run/weft/worker")?;
        let text = format!(
            "# Written by weft node join. The fields are those of agent.yaml's driver.\n{driver}"
        );
        settings.yaml(WORKER_YAML, text, &self.node.expected(&name))?;
        self.node
            .netmanager_env(&mut settings, &name, &agent, Some(source))?;
        settings.check()?;
        let lead = ca_key
            .map(|key| anyhow::Ok((self.lead.plan(host, &join, &name)?, key)))
            .transpose()?;

        let dir = host.path(NODE);
        let current = held.map(|_| runtime.block_on(node_status(&dir, &join.leads)).map(drop));
        let joined = join_unless_member(current, || {
            runtime.block_on(redeem(&join, Some(&name), &dir))
        })?;
        let start = settings.write()?.max(joined);
        let node = format!("{}/{name}", join.cluster);
        host.start_node(&node, &[WORKER, NETMANAGER], &join.leads, start)?;
        if let Some((lead, key)) = lead {
            lead.start(&key)?;
        }
        host.print_result(serde_json::json!({ "cluster": join.cluster, "node": name }))
    }
}

#[derive(Debug, Args)]
pub(crate) struct JoinCluster {
    /// The output of weft cluster join-string; by default it is read from standard input, where no other user sees it.
    string: Option<String>,
    /// The new cluster's name, for a string that was made with --uses; defaults to the node's name.
    #[arg(long = "cluster", value_name = "NAME")]
    cluster_name: Option<Name>,
    #[command(flatten)]
    cluster: ClusterOptions,
    #[command(flatten)]
    host: Host,
}

impl JoinCluster {
    /// The string, with the cluster that this host is to be.
    fn join_string(&self) -> anyhow::Result<JoinString> {
        let text = read_string(self.string.as_deref())?;
        let mut join = match text.parse::<JoinString>() {
            Err(NoJoinString::Unnamed) => JoinString::named(&text, &Name::least())?,
            named => {
                let join = named?;
                if let Some(other) = self.cluster_name.as_ref().filter(|it| **it != join.cluster) {
                    anyhow::bail!(
                        "--cluster {other}: this join string is for cluster {}; leave --cluster out, or use a string that was made with --uses",
                        join.cluster
                    );
                }
                return Ok(join);
            }
        };
        let held = self.host.holder(AGENT, &join.authorities, |_| true)?;
        join.cluster = match (&self.cluster_name, held) {
            (Some(name), _) => name.clone(),
            // The host name may have changed since.
            (None, Some(Role::Agent { cluster })) => cluster.parse()?,
            (None, _) => self.cluster.node.name(None)?.parse()?,
        };
        if !self.host.is_this_machine() {
            eprintln!(
                "warning: every copy of this disk is cluster {}; an image for many hosts must run weft join when it boots",
                join.cluster
            );
        }
        Ok(join)
    }

    pub(crate) fn run(self) -> anyhow::Result<()> {
        let join = self.join_string()?;
        let (host, runtime) = (&self.host, runtime()?);
        host.check()?;
        let role = Role::Agent {
            cluster: join.cluster.to_string(),
        };
        let has_agent = host
            .holder(AGENT, &join.authorities, |it| *it == role)?
            .is_some();
        let held = host.node_name(&join.authorities, &join.cluster)?;
        let name = self.cluster.node.name(held.as_deref())?;
        let mut settings = Settings::new(host);
        self.cluster
            .plan(&mut settings, (&join.cluster, &name), &join.leads, None)?;
        settings.check()?;

        let (agent, node) = (host.path(AGENT), host.path(NODE));
        let certify = || runtime.block_on(certify_node(&agent, &join.leads, &name, &node));
        let current = has_agent.then(certify);
        let joined = join_unless_member(current, || runtime.block_on(redeem(&join, None, &agent)))?;
        if joined == Start::Restart {
            // Without it the host is the agent again, whichever had taken over. Mostly there is none.
            let _ = std::fs::remove_file(host.below("var/lib/weft/agent/worker/agent.json"));
            certify().context(
                "the cluster has joined, but its node has no certificate yet: repeat this command",
            )?;
        }
        let start = settings.write()?.max(joined);
        let node = format!("{}/{name}", join.cluster);
        host.start_node(&node, &[AGENT, NETMANAGER], &join.leads, start)?;
        host.print_result(serde_json::json!({ "cluster": join.cluster, "node": name }))
    }
}
