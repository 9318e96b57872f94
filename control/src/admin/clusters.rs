//! `weft cluster`: lists, invites, drains and removes clusters.

use std::{
    path::PathBuf,
    time::{Duration, Instant},
};

use ::http::Method;
use anyhow::{Context, bail, ensure};
use clap::{Args, Subcommand};
use control_api::{
    http::{
        Binding, Changed, Cluster as Shown, InvitationRequest, Lead, List, Node, RevocationRequest,
        Status,
    },
    join::JoinString,
    volume::Volume,
};
use control_model::{feature::Feature, name::Name};
use control_state::outcome::Refusal;
use netmanager_api::dial::HostPort;
use serde_json::{Value, json};
use weft_identity::is_node_name;

use crate::{
    admin::security::keep_secret,
    client::{ApiRequest, IdempotencyArgs},
    credentials::random_secret,
    daemon, show,
    user::Common,
};

mod facts;
mod replace;
mod reusable;
mod values;

/// Polling interval while a cluster drains.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Limit of blocking instances named in a message.
const NAMED: usize = 5;

/// The clusters of the mesh.
#[derive(Debug, Subcommand)]
pub(crate) enum Clusters {
    /// Lists the clusters: their state, and how much runs there.
    List(ListClusters),
    /// Prints a string with which another machine joins as this cluster (weft join), or with --uses many as new ones.
    JoinString(facts::InviteCluster),
    /// Lists the join strings that were made with --uses.
    JoinStrings(reusable::ListStrings),
    /// States a cluster's namespaces, region, tier or labels, which then hold whatever its agent reports; or its values for fleets.
    Set(facts::Set),
    /// Sets the values that fleets give many clusters, from a CSV file.
    SetValues(values::SetValues),
    /// Replaces a cluster's dead machine: prints a join string, waits for the new one, and restores its volumes from their backups.
    Replace(replace::Replace),
    /// Drains a cluster: it gets no new instances, and its instances move to other clusters, except those with volumes there.
    Drain(Drain),
    /// Returns a drained cluster to service.
    Undrain(Undrain),
    /// Removes a cluster from the mesh: drains it, revokes its agent's certificates and deletes its record.
    Leave(Leave),
    /// Deletes the record of a cluster that has no running agent and no instances, and revokes its certificates.
    Forget(Forget),
}

impl Clusters {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        match self {
            Self::List(list) => list.run(),
            Self::JoinString(invite) => invite.run(),
            Self::JoinStrings(list) => list.run(),
            Self::Set(set) => set.run(),
            Self::SetValues(set) => set.run(),
            Self::Replace(replace) => replace.run(),
            Self::Drain(drain) => drain.run(),
            Self::Undrain(undrain) => undrain.run(),
            Self::Leave(leave) => leave.run(),
            Self::Forget(forget) => forget.run(),
        }
    }
}

#[derive(Debug, Args)]
pub(crate) struct ListClusters {
    /// Read the contacted lead's local state, which needs no leader but may be stale.
    #[arg(long)]
    stale: bool,
    #[command(flatten)]
    common: Common,
}

impl ListClusters {
    fn run(self) -> anyhow::Result<()> {
        let path = format!("/v1/clusters?consistent={}", !self.stale);
        self.common
            .answer(&ApiRequest::get(&path), show::list::<Shown>)
    }
}

#[derive(Debug, Args)]
pub(crate) struct Invite {
    /// The cluster.
    pub(crate) name: Name,
    /// The join string's lifetime in whole minutes, as in 30m or 2h.
    #[arg(long = "ttl", value_name = "TIME", default_value = "15m", value_parser = daemon::whole_minutes)]
    ttl_minutes: u64,
    /// Invalidate unused join strings instead of printing one.
    #[arg(long, visible_alias = "revoke", conflicts_with_all = ["ttl_minutes", "out"])]
    pub(crate) withdraw: bool,
    /// The leads' addresses as the joining machine reaches them, such as a load balancer or node ports; defaults to the
    /// names or addresses that the leads advertise, or to WEFT_LEADS_OUTSIDE unless their chart has leads.advertise.
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',')]
    at: Vec<HostPort>,
    /// The chart sets it in the leads' pods.
    #[arg(long, hide = true, env = "WEFT_LEADS_OUTSIDE", value_delimiter = ',')]
    leads_outside: Vec<HostPort>,
    /// Write the join string to this new file, readable only by its owner, instead of standard output.
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) common: Common,
}

impl Invite {
    pub(crate) fn withdraw_at(&self, path: &str) -> anyhow::Result<()> {
        let ask = ApiRequest::delete(path);
        let text = |changed: &Changed| match changed.changed {
            true => format!(
                "invalidated the unused join strings of cluster {}",
                self.name
            ),
            false => format!(
                "cluster {} has no unused join string, so nothing was revoked",
                self.name
            ),
        };
        self.common.answer(&ask, text)
    }

    /// A new secret, with the leads that sign and the trusted authorities.
    pub(crate) fn new_string(&self) -> anyhow::Result<JoinString> {
        let authorities = self.common.leads.authorities()?;
        let leads: List<Lead> = self.common.leads.ask(&ApiRequest::get("/v1/leads"))?;
        let signing: Vec<_> = leads
            .items
            .iter()
            .filter(|lead| lead.answers && lead.issuer_ends_ms.is_some())
            .flat_map(|lead| join_addresses(lead.address.into(), lead.advertised.as_deref()))
            .collect();
        ensure!(
            !signing.is_empty(),
            "no reachable lead can sign certificates: give one an issuer (weft cert issue --ca ca --role lead --name NAME --issuer --out CREDENTIALS_DIR)"
        );
        let secret = random_secret()?;
        let is_routable = leads
            .items
            .iter()
            .any(|it| it.cluster.is_some() && !it.is_internal);
        Ok(JoinString {
            cluster: self.name.clone(),
            secret,
            leads: match self.at.as_slice() {
                [] if is_routable || self.leads_outside.is_empty() => signing,
                [] => self.leads_outside.clone(),
                outside => outside.to_vec(),
            },
            authorities,
        })
    }

    /// Registers the secret's hash at `path`, runs `prepare`, and prints or stores the string.
    pub(crate) fn hand_out(
        &self,
        path: &str,
        (hash, sealed): (String, Option<String>),
        (string, usage): (&str, &str),
        prepare: impl FnOnce() -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let request = InvitationRequest {
            hash,
            sealed,
            minutes: self.ttl_minutes,
        };
        let ask = ApiRequest::post(path).json(&request)?;
        let invite = || {
            self.common.leads.ask::<Changed>(&ask)?;
            prepare()
        };
        let note = format!("one host and {} minutes; {usage}", request.minutes);
        self.deliver(string, &note, json!({ "cluster": self.name }), invite)
    }

    /// Prints or stores the string that `invite` registers. `fields` begin the result for -o json.
    fn deliver(
        &self,
        string: &str,
        valid_for: &str,
        mut fields: Value,
        invite: impl FnOnce() -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let content = format!("{string}\n");
        match &self.out {
            Some(out) => keep_secret(out, &content, "try to join with it", invite)?,
            None => invite()?,
        };
        eprintln!("the join string is valid for {valid_for}");
        match &self.out {
            // Scripts take the bare string from standard output, whichever -o they pass.
            None => crate::terminal::write(&format!("{string}\n")).map(drop),
            Some(_) if self.common.output.is_text() => Ok(()),
            Some(out) => {
                fields["minutes"] = json!(self.ttl_minutes);
                fields["file"] = json!(out.display().to_string());
                self.common.output.print(&fields, "")
            }
        }
    }
}

/// The addresses of one lead for a join string. A name that only nearby machines know comes with its address.
fn join_addresses(address: HostPort, advertised: Option<&str>) -> Vec<HostPort> {
    match advertised.and_then(|it| it.parse::<HostPort>().ok()) {
        Some(name) if name.is_local_name() => vec![name, address],
        Some(advertised) => vec![advertised],
        None => vec![address],
    }
}

#[derive(Debug, Args)]
pub(crate) struct Drain {
    /// The cluster.
    name: Name,
    /// Wait up to this long for the cluster to be empty.
    #[arg(long, value_name = "TIME", value_parser = daemon::duration)]
    wait: Option<Duration>,
    /// Also move the replicas that have volumes in this cluster. They start with empty volumes.
    #[arg(long)]
    abandon_data: bool,
    #[command(flatten)]
    once: IdempotencyArgs,
    #[command(flatten)]
    common: Common,
}

impl Drain {
    fn run(self) -> anyhow::Result<()> {
        let name = &self.name;
        let query = if self.abandon_data {
            "?abandon_data=true"
        } else {
            ""
        };
        let path = format!("/v1/clusters/{name}/drain{query}");
        let ask = ApiRequest::post(&path).keyed(self.once.key());
        let changed: Changed = self.common.leads.ask(&ask)?;
        let Some(wait) = self.wait else {
            let tied = tied_slots(&self.common, name)?;
            if !tied.is_empty() {
                eprintln!("warning: {}", stay_with_data(name, &tied));
            }
            return self.common.write(&changed, |_| {
                format!(
                    "cluster {name} is drained: weft cluster list shows the remaining instances"
                )
            });
        };
        wait_until_empty(&self.common, name, wait, || Ok(()))?;
        let text = |_: &Changed| format!("cluster {name} is drained: nothing runs there");
        self.common.write(&changed, text)
    }
}

/// Waits until nothing is bound to a cluster. Runs `on_loss` once if it is lost.
fn wait_until_empty(
    common: &Common,
    name: &Name,
    wait: Duration,
    on_loss: impl FnOnce() -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let (end, mut on_loss) = (Instant::now() + wait, Some(on_loss));
    loop {
        let cluster = find(common, name)?;
        let cluster = cluster
            .with_context(|| format!("cluster {name} was removed while waiting for it to drain"))?;
        on_loss
            .take_if(|_| cluster.state == "lost")
            .map_or(Ok(()), |it| it())?;
        let tied = tied_slots(common, name)?;
        // Only a user's word moves the rest.
        if !tied.is_empty() && (cluster.bindings as usize <= tied.len() || Instant::now() >= end) {
            bail!("{}", stay_with_data(name, &tied));
        }
        if cluster.bindings == 0 {
            return Ok(());
        }
        if Instant::now() >= end {
            let bindings: List<Binding> = common.leads.ask(&ApiRequest::get("/v1/bindings"))?;
            bail!("{}", stuck(name, wait, &bindings.items));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// The slots that their volumes keep in a cluster.
fn tied_slots(common: &Common, name: &Name) -> anyhow::Result<Vec<String>> {
    let volumes: List<Volume> = common.leads.ask(&ApiRequest::get("/v1/volumes"))?;
    let here = volumes
        .items
        .into_iter()
        .filter(|it| it.keeps_slot && it.cluster == name.as_str());
    let mut slots: Vec<String> = here.map(|it| it.slot).collect();
    slots.dedup();
    Ok(slots)
}

fn stay_with_data(name: &Name, slots: &[String]) -> String {
    let slots: Vec<&str> = slots.iter().map(String::as_str).collect();
    format!(
        "these instances stay in cluster {name} with their volumes: {}; weft migrate moves one with its data, except a hostPath, and weft cluster drain {name} --abandon-data starts them elsewhere with empty volumes",
        some_of(&slots)
    )
}

/// The first few slots, and the number of the others.
fn some_of(slots: &[&str]) -> String {
    let named = slots[..slots.len().min(NAMED)].join(", ");
    match slots.len().saturating_sub(NAMED) {
        0 => named,
        more => format!("{named} and {more} more"),
    }
}

/// Describes the instances that remain in a cluster.
fn stuck(name: &Name, wait: Duration, bindings: &[Binding]) -> String {
    let slots: Vec<_> = bindings
        .iter()
        .filter(|it| it.cluster == name.as_str())
        .map(|it| it.slot.as_str())
        .collect();
    let named = some_of(&slots);
    format!(
        "{} instances are still in cluster {name} after {wait:?} ({named}): weft explain says where each may go; make \
         room there, or scale their services down",
        slots.len()
    )
}

/// A cluster as the leads know it, if they do.
fn find(common: &Common, name: &Name) -> anyhow::Result<Option<Shown>> {
    let list: List<Shown> = common.leads.ask(&ApiRequest::get("/v1/clusters"))?;
    let mut clusters = list.items.into_iter();
    Ok(clusters.find(|cluster| cluster.name == name.as_str()))
}

fn mesh_name(common: &Common) -> anyhow::Result<String> {
    let status: Status = common.leads.ask(&ApiRequest::get("/v1/status"))?;
    let mesh = status.mesh.context("the mesh is not initialised yet")?;
    Ok(mesh.name)
}

/// The identities of a cluster's nodes, without the mesh.
fn node_holders(common: &Common, name: &Name) -> anyhow::Result<Vec<String>> {
    let nodes: List<Node> = common.leads.ask(&ApiRequest::get("/v1/nodes"))?;
    let nodes = nodes.items.iter();
    // An agent chose these names, and they go into a shell command.
    let nodes = nodes.filter(|it| it.cluster == name.as_str() && is_node_name(&it.name));
    Ok(nodes.map(|it| format!("node/{name}/{}", it.name)).collect())
}

/// Prints the command that revokes `holders`, for leads that do not do so yet.
fn warn_of_certificates(mesh: &str, holders: &[String]) {
    if !holders.is_empty() {
        eprintln!(
            "warning: the cluster's certificates stay valid, so its nodes can use the relays, and join a later cluster of that name and receive its secrets; unless they will return, revoke them:\n  for holder in {}; do weft cert revoke weft://{mesh}/$holder; done",
            holders.join(" ")
        );
    }
}

#[derive(Debug, Args)]
pub(crate) struct Leave {
    /// The cluster.
    name: Name,
    /// The timeout for draining, and then again for the agent to be gone.
    #[arg(long, value_name = "TIME", value_parser = daemon::duration, default_value = "5m")]
    wait: Duration,
    /// Proceed although the cluster has not confirmed that its instances stopped; for machines that are permanently
    /// gone.
    #[arg(long)]
    abandon: bool,
    /// Also move the replicas that have volumes in this cluster. They start with empty volumes.
    #[arg(long)]
    abandon_data: bool,
    #[command(flatten)]
    common: Common,
}

impl Leave {
    /// Every step is idempotent, so a rerun resumes.
    fn run(self) -> anyhow::Result<()> {
        let Self { name, common, .. } = &self;
        let again = || {
            format!(
                "cluster {name} has not finished leaving: run weft cluster leave {name} again to continue"
            )
        };
        self.change(Method::POST, "/leave")?;
        if self.abandon_data {
            self.change(Method::POST, "/drain?abandon_data=true")?;
        }
        // After a restore, a cluster that is gone counts as ready for a lease.
        let confirm = || match self.abandon {
            true => self.change(Method::POST, "/leave").map(drop),
            false => Ok(()),
        };
        wait_until_empty(common, name, self.wait, confirm).with_context(again)?;
        let mesh = mesh_name(common).with_context(again)?;
        self.revoke(&mesh).with_context(again)?;
        self.wait_until_lost().with_context(again)?;
        let changed = self.forget().with_context(again)?;
        let text = |_: &Changed| {
            format!("cluster {name} has left: its nodes' and its agent's certificates are revoked")
        };
        common.write(&changed, text)
    }

    fn change(&self, method: Method, rest: &str) -> anyhow::Result<Changed> {
        let path = format!("/v1/clusters/{}{rest}", self.name);
        let ask = ApiRequest::new(method, &path);
        self.common.leads.ask(&ask)
    }

    /// Deletes the cluster's record, once its single writers are fenced.
    fn forget(&self) -> anyhow::Result<Changed> {
        let (path, end) = (
            format!("?abandon={}", self.abandon),
            Instant::now() + self.wait,
        );
        loop {
            match self.change(Method::DELETE, &path) {
                Err(error)
                    if error.to_string().contains(Refusal::STILL_WRITES)
                        && Instant::now() < end =>
                {
                    std::thread::sleep(4 * POLL_INTERVAL);
                }
                result => return result,
            }
        }
    }

    /// Revokes all certificates issued to the cluster's agent.
    fn revoke(&self, mesh: &str) -> anyhow::Result<()> {
        let request = RevocationRequest {
            holder: format!("weft://{mesh}/agent/{}", self.name),
            certificate: None,
        };
        let ask = ApiRequest::post("/v1/revocations").json(&request)?;
        let _: Changed = self.common.leads.ask(&ask)?;
        Ok(())
    }

    /// Waits until the revoked agent's lease has expired.
    fn wait_until_lost(&self) -> anyhow::Result<()> {
        let end = Instant::now() + self.wait;
        while find(&self.common, &self.name)?.is_some_and(|it| it.state != "lost") {
            ensure!(
                Instant::now() < end,
                "the cluster's agent is still connected after {:?}: check weft lead list for a lead that is cut off from the others",
                self.wait
            );
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }
}

#[derive(Debug, Args)]
pub(crate) struct Undrain {
    /// The cluster.
    name: Name,
    #[command(flatten)]
    once: IdempotencyArgs,
    #[command(flatten)]
    common: Common,
}

impl Undrain {
    fn run(self) -> anyhow::Result<()> {
        let path = format!("/v1/clusters/{}/drain", self.name);
        let ask = ApiRequest::delete(&path).keyed(self.once.key());
        let text = |_: &Changed| format!("cluster {} accepts instances again", self.name);
        self.common.answer(&ask, text)
    }
}

#[derive(Debug, Args)]
pub(crate) struct Forget {
    /// The cluster.
    name: Name,
    /// Proceed although the cluster has not confirmed that its instances stopped; for machines that are permanently
    /// gone.
    #[arg(long)]
    abandon: bool,
    #[command(flatten)]
    once: IdempotencyArgs,
    #[command(flatten)]
    common: Common,
}

impl Forget {
    fn run(self) -> anyhow::Result<()> {
        let path = format!("/v1/clusters/{}?abandon={}", self.name, self.abandon);
        let ask = ApiRequest::delete(&path).keyed(self.once.key());
        let mut holders = vec![format!("agent/{}", self.name)];
        holders.extend(node_holders(&self.common, &self.name)?);
        let mesh = mesh_name(&self.common)?;
        let changed: Changed = self.common.leads.ask(&ask)?;
        let status: Status = self.common.leads.ask(&ApiRequest::get("/v1/status"))?;
        let revoked = if status.level >= Feature::Successions.level() {
            ", and its certificates are revoked"
        } else {
            warn_of_certificates(&mesh, &holders);
            ""
        };
        let text = |_: &Changed| format!("cluster {} is removed from the mesh{revoked}", self.name);
        self.common.write(&changed, text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_join_string_has_what_a_lead_advertises() {
        for (advertised, want) in [
            (None, "[10.0.0.1:7]"),
            (Some("192.0.2.1:7"), "[192.0.2.1:7]"),
            (Some("lead.example.com:7"), "[lead.example.com:7]"),
            (Some("lead:7"), "[lead:7, 10.0.0.1:7]"),
            (Some("a/b@c:7"), "[10.0.0.1:7]"),
        ] {
            let all = join_addresses("10.0.0.1:7".parse().unwrap(), advertised);
            assert_eq!(format!("{all:?}"), want);
        }
    }

    #[test]
    fn instances_that_stay_in_a_cluster_are_named_and_counted() {
        let binding = |number: usize| Binding {
            slot: format!("shop/one/web#{number}"),
            epoch: 1,
            cluster: if number < 7 { "edge" } else { "fog" }.to_owned(),
            node: String::new(),
            state: String::new(),
            phase: String::new(),
            exit_code: None,
            reason: String::new(),
            generation: 1,
            addr6: None,
            addr4: None,
            since_ms: 0,
            image: None,
            digest: None,
            is_pulling: false,
            runs_unready: false,
        };
        let bindings: Vec<_> = (0..9).map(binding).collect();
        let edge = "edge".parse().unwrap();
        let text = stuck(&edge, Duration::from_secs(60), &bindings);
        assert!(
            text.starts_with("7 instances are still in cluster edge after 60s (shop/one/web#0, ")
        );
        assert!(
            text.contains("web#4 and 2 more)") && !text.contains("web#5"),
            "{text}"
        );
        let text = stuck(&edge, Duration::from_secs(60), &bindings[6..]);
        assert!(text.contains("(shop/one/web#6)"), "{text}");
    }
}
