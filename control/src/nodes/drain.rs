//! `weft node drain`, `undrain` and `remove`.

use std::{
    collections::BTreeSet,
    thread::sleep,
    time::{Duration, Instant},
};

use ::http::Method;
use anyhow::{Context, bail};
use clap::Args;
use control_api::http::{Changed, Cluster, List, Migration, Node, NodeDrain};
use control_model::{catalogue::MessageCode, host::NodePath};

use crate::{
    applications::{
        migrate::{self, CopyArgs},
        rollout::{Budget, Wait, WaitFailed},
    },
    client::{ApiRequest, IdempotencyArgs},
    daemon,
    terminal::Progress,
    user::Common,
};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Time that all remaining instances may fit nowhere before the wait fails; the leader may yet move them as a group.
const STUCK_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Args)]
pub(crate) struct Drain {
    /// CLUSTER/NODE.
    node: NodePath,
    /// Wait for the node to be empty; exit with code 3 if something stays. Without a time: 5m, not counting image pulls.
    #[arg(long, value_name = "TIME", value_parser = daemon::duration)]
    wait: Option<Option<Duration>>,
    /// Also move the replicas that have volumes on this node. They start with empty volumes.
    #[arg(long)]
    abandon_data: bool,
    /// Also move the replicas that have volumes on this node, with their data and one after another. It waits for that.
    #[arg(long, conflicts_with = "abandon_data")]
    with_data: bool,
    #[command(flatten)]
    copy: CopyArgs,
    #[command(flatten)]
    once: IdempotencyArgs,
    #[command(flatten)]
    common: Common,
}

impl Drain {
    /// Goes on after a replica that cannot move, which then counts as remaining. A rerun resumes.
    fn move_data(&self) -> anyhow::Result<()> {
        let (leads, mut tried) = (&self.common.leads, BTreeSet::new());
        let tied = || {
            anyhow::Ok(
                progress(&self.common, &self.node)?
                    .instances
                    .into_iter()
                    .filter(|it| it.has_data)
                    .map(|it| it.slot),
            )
        };
        while let Some(slot) = tied()?.find(|it| tried.insert(it.clone())) {
            let running: List<Migration> = leads.ask(&ApiRequest::get("/v1/migrations"))?;
            let started = match running
                .items
                .iter()
                .any(|it| it.slot == slot && it.state == "copying")
            {
                true => Ok(()),
                false => migrate::start(leads, &self.copy.request(slot.clone()), None).map(drop),
            };
            match started.and_then(|()| migrate::await_copy(leads, &slot, self.wait.flatten())) {
                Ok(Some(moved)) => Wait::until_ready(self.wait.flatten()).for_move(
                    leads,
                    &slot.parse()?,
                    &moved.to.parse()?,
                )?,
                Ok(None) => {}
                Err(error) => eprintln!("warning: {error:#}"),
            }
        }
        Ok(())
    }

    pub(crate) fn run(self) -> anyhow::Result<()> {
        let Self { node, common, .. } = &self;
        if self.with_data {
            common.leads.refuse_operator("--with-data")?;
        }
        let path = format!("/v1/nodes/{node}/drain?abandon_data={}", self.abandon_data);
        let changed: Changed = common
            .leads
            .ask(&ApiRequest::post(&path).keyed(self.once.key()))?;
        if self.with_data {
            self.move_data()?;
        }
        let Some(limit) = self.wait.or(self.with_data.then_some(None)) else {
            let mut drain = progress(common, node)?;
            drain.instances.retain(|it| it.has_data);
            if !drain.instances.is_empty() {
                eprintln!(
                    "warning: these instances stay on node {node}, which holds their volumes:{}",
                    reasons(&drain)
                );
            }
            return common.write(&changed, |_| {
                format!("node {node} is drained: weft get bindings shows the remaining instances")
            });
        };
        let drain = wait_until_empty(common, node, Budget::new(limit))?;
        if drain.remaining > 0 {
            let failure = WaitFailed(not_empty(&drain));
            return Err(failure.with_help([MessageCode::DrainBlocked]).into());
        }
        common.write(&changed, |_| {
            format!("node {node} is drained: nothing runs there")
        })
    }
}

fn progress(common: &Common, node: &NodePath) -> anyhow::Result<NodeDrain> {
    common
        .leads
        .ask(&ApiRequest::get(&format!("/v1/nodes/{node}/drain")))
}

/// Waits until the node is empty, all that is left is stuck, or the time is over. Returns the last state.
fn wait_until_empty(
    common: &Common,
    node: &NodePath,
    mut budget: Budget,
) -> anyhow::Result<NodeDrain> {
    let (mut shown, mut stuck_since) = (String::new(), None);
    let pull = Progress::new();
    loop {
        let polled = Instant::now();
        let drain = progress(common, node)?;
        if !drain.is_drained && drain.remaining > 0 {
            return Err(WaitFailed(format!("node {node} is not drained any more")).into());
        }
        let is_stuck = drain.instances.iter().all(|it| it.is_stuck);
        stuck_since = is_stuck.then(|| stuck_since.unwrap_or(polled));
        let is_final = drain.instances.iter().all(|it| it.has_data)
            || stuck_since.is_some_and(|since| since.elapsed() >= STUCK_TIMEOUT);
        let Some(first) = drain
            .instances
            .first()
            .filter(|_| !is_final && !budget.is_spent())
        else {
            return Ok(drain);
        };
        let line = format!(
            "node {node}: {} left; {}: {}",
            drain.remaining, first.slot, first.reason
        );
        if line != shown {
            pull.report(&line);
            shown = line;
        }
        sleep(POLL_INTERVAL);
        if !budget.has_free_pulls() || !drain.instances.iter().any(|it| it.is_pulling) {
            budget.spend(polled.elapsed());
        }
    }
}

/// One line for each listed instance, and the way out for those with data.
fn reasons(drain: &NodeDrain) -> String {
    let lines = drain
        .instances
        .iter()
        .map(|it| format!("\n  {}: {}", it.slot, it.reason));
    let mut lines: Vec<_> = lines.collect();
    if drain.instances.iter().any(|it| it.has_data) {
        lines.push(format!(
            "\nweft node drain {} --abandon-data starts those with volumes empty elsewhere, and --with-data moves their data along",
            drain.node
        ));
    }
    lines.concat()
}

fn not_empty(drain: &NodeDrain) -> String {
    format!(
        "node {} is drained, but not empty ({} left):{}",
        drain.node,
        drain.remaining,
        reasons(drain)
    )
}

#[derive(Debug, Args)]
pub(crate) struct Undrain {
    /// CLUSTER/NODE.
    node: NodePath,
    #[command(flatten)]
    once: IdempotencyArgs,
    #[command(flatten)]
    common: Common,
}

impl Undrain {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let path = format!("/v1/nodes/{}/drain", self.node);
        let ask = ApiRequest::delete(&path).keyed(self.once.key());
        self.common.answer(&ask, |_: &Changed| {
            format!("node {} accepts instances again", self.node)
        })
    }
}

#[derive(Debug, Args)]
pub(crate) struct Remove {
    /// CLUSTER/NODE.
    node: NodePath,
    /// The timeout for draining, and then again for the node to be gone; by default 5m, not counting image pulls.
    #[arg(long, value_name = "TIME", value_parser = daemon::duration)]
    wait: Option<Duration>,
    /// Give up the node's volumes, and stop the instances that fit nowhere else. Replicas with volumes on the node restart with empty ones.
    #[arg(long)]
    abandon_data: bool,
    #[command(flatten)]
    common: Common,
}

impl Remove {
    /// Every step is idempotent, so a rerun resumes.
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let Self { node, common, .. } = &self;
        let listed = self.find()?;
        // A node that is not ready may have left its agent's report, which the leads know better.
        let ready = listed.as_ref().filter(|it| it.ready);
        if let Some(problem) = ready.and_then(|it| node.removal_objection(it.managed_by)) {
            bail!("node {node}: {problem}");
        }
        if listed.as_ref().is_some_and(|it| it.ready && !it.is_leaving) {
            self.change(Method::POST, "/drain")?;
            let drain = wait_until_empty(common, node, Budget::new(self.wait))?;
            if drain.remaining > 0 && !self.abandon_data {
                bail!(
                    "{}\nthe node stays drained: run this again later or with --abandon-data, or weft node undrain {node}",
                    not_empty(&drain)
                );
            }
        }
        let changed = self.change(Method::DELETE, "")?;
        self.wait_until_gone()?;
        common.write(&changed, |_| {
            format!("node {node} is removed, and its certificates are revoked")
        })
    }

    fn change(&self, method: Method, rest: &str) -> anyhow::Result<Changed> {
        let path = format!(
            "/v1/nodes/{}{rest}?abandon_data={}",
            self.node, self.abandon_data
        );
        self.common.leads.ask(&ApiRequest::new(method, &path))
    }

    fn find(&self) -> anyhow::Result<Option<Node>> {
        let nodes: List<Node> = self.common.leads.ask(&ApiRequest::get("/v1/nodes"))?;
        let NodePath { cluster, node } = &self.node;
        let mut nodes = nodes.items.into_iter();
        Ok(nodes.find(|it| it.cluster == cluster.as_str() && it.name == **node))
    }

    fn wait_until_gone(&self) -> anyhow::Result<()> {
        let (node, mut budget) = (&self.node, Budget::new(self.wait));
        let pending = |why: &str| {
            WaitFailed(format!(
                "node {node} is being removed, but {why}: weft get nodes lists it until it is gone"
            ))
        };
        while let Some(listed) = self.find()? {
            let polled = Instant::now();
            if !listed.is_leaving {
                bail!(
                    "node {node} was undrained or has joined again while waiting for its removal"
                );
            }
            let clusters = self
                .common
                .leads
                .ask::<List<Cluster>>(&ApiRequest::get("/v1/clusters"));
            let clusters = clusters.with_context(|| {
                format!("node {node} is being removed, but checking the progress failed")
            })?;
            if clusters
                .items
                .iter()
                .any(|it| it.name == listed.cluster && it.state == "lost")
            {
                return Err(pending("its cluster is unreachable, and only the cluster's agent can complete the removal").into());
            }
            if budget.is_spent() {
                return Err(pending("its agent still reports it").into());
            }
            sleep(POLL_INTERVAL);
            budget.spend(polled.elapsed());
        }
        Ok(())
    }
}
