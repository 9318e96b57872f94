//! The jobs that undo Weft's changes: `leave` before an uninstall, `withdraw` after a namespace was closed.
//!
//! Neither waits for a node that is not ready: its kubelet ends no pod and starts none.

use std::{collections::BTreeSet, time::Duration};

use anyhow::{Context, ensure};
use clap::Args;
use k8s_openapi::api::{
    apps::v1::{DaemonSet, Deployment},
    core::v1::{Container, Namespace, Node, Pod},
};
use kube::{
    Api, Client, ResourceExt,
    api::{DeleteParams, ListParams, Patch, PatchParams},
};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};
use weft_agent_kubernetes::{multus::network_users, unmark_node, withdraw};

const AGENT: &str = "weft-agent";
const NETMANAGER: &str = "weft-netmanager";
/// The init container that cleans a node.
const CLEANER: &str = "leave";
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// For each of the two waits; together they fit into Helm's five minutes.
const TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Debug, Args)]
pub(crate) struct Leave {
    /// The namespace of the chart.
    #[arg(long, value_name = "NAMESPACE")]
    namespace: String,
    /// A namespace that is open to Weft: its annotations, DNS names and finalizers are removed there.
    #[arg(long, value_name = "NAMESPACE")]
    open: Vec<String>,
    /// Remove Weft's annotations, DNS names and finalizers from every Kubernetes namespace.
    #[arg(long, conflicts_with = "open")]
    all: bool,
    /// The NetworkAttachmentDefinition, whose users are listed.
    #[arg(long, value_name = "NAME")]
    network: Option<String>,
    /// First take this cluster's only lead out of its group.
    #[arg(long)]
    lead: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Withdraw {
    /// A Kubernetes namespace that Weft may no longer use, and is removed from.
    #[arg(long, value_name = "NAMESPACE", required_unless_present = "all")]
    closed: Vec<String>,
    /// Remove Weft's annotations, DNS names and finalizers from every Kubernetes namespace but those of `--except`.
    #[arg(long, conflicts_with = "closed")]
    all: bool,
    /// A Kubernetes namespace that Weft still uses, and that --all skips.
    #[arg(long, value_name = "NAMESPACE")]
    except: Vec<String>,
}

async fn all_namespaces(client: &Client) -> anyhow::Result<Vec<String>> {
    let namespaces = Api::<Namespace>::all(client.clone());
    let listed = namespaces.list(&ListParams::default()).await;
    let listed = listed.context("failed to list the Kubernetes namespaces")?;
    Ok(listed.iter().map(ResourceExt::name_any).collect())
}

impl Withdraw {
    pub(super) async fn run(&self, client: &Client) -> anyhow::Result<()> {
        let mut result = Ok(());
        let closed = match self.all {
            true => all_namespaces(client).await?,
            false => self.closed.clone(),
        };
        for namespace in closed.iter().filter(|it| !self.except.contains(it)) {
            let done = withdraw(client, namespace).await;
            result =
                result.and(done.with_context(|| format!("failed to remove Weft's annotations, DNS names and finalizers from Kubernetes namespace {namespace}")));
        }
        result
    }
}

impl Leave {
    pub(super) async fn run(&self, client: &Client) -> anyhow::Result<()> {
        if self.lead {
            super::member::leave(client, &self.namespace).await?;
        }
        // The agent would put everything back.
        self.remove_agent(client).await?;
        let open = match self.all {
            true => all_namespaces(client).await?,
            false => self.open.clone(),
        };
        for namespace in &open {
            // Deleting a namespace also deletes this job's permissions in it.
            if let Err(error) = withdraw(client, namespace).await {
                eprintln!(
                    "namespace {namespace} may keep annotations and finalizers of Weft: {error}; remove the weft.dev/ annotations and its MeshApplications' finalizers with kubectl"
                );
            }
        }
        unmark_nodes(client).await?;
        self.remove_nodes(client).await?;
        if let Some(network) = &self.network {
            name_users(client, &open, network).await;
        }
        Ok(())
    }

    /// Lists the pods of one part of the chart, and sorts their nodes.
    async fn progress(&self, client: &Client, part: &str) -> anyhow::Result<Progress> {
        let selected = ListParams::default().labels(&format!("app.kubernetes.io/name={part}"));
        let pods: Api<Pod> = Api::namespaced(client.clone(), &self.namespace);
        let pods = pods.list(&selected).await?;
        let nodes: Api<Node> = Api::all(client.clone());
        let nodes = nodes.list(&ListParams::default()).await?;
        Ok(Progress::of(&pods.items, &nodes.items))
    }

    async fn remove_agent(&self, client: &Client) -> anyhow::Result<()> {
        let agents: Api<Deployment> = Api::namespaced(client.clone(), &self.namespace);
        if agents.get_opt(AGENT).await?.is_some() {
            agents.delete(AGENT, &DeleteParams::background()).await?;
        }
        let end = Instant::now() + TIMEOUT;
        loop {
            let pending = self.progress(client, AGENT).await?.pending;
            if pending.is_empty() {
                return Ok(());
            }
            ensure!(
                Instant::now() < end,
                "the pod of {AGENT} on {pending:?} did not end within {} s: delete it by force",
                TIMEOUT.as_secs()
            );
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Cleans up through the NetManagers' own pods, which have the privileges and mounts for it.
    async fn remove_nodes(&self, client: &Client) -> anyhow::Result<()> {
        let sets: Api<DaemonSet> = Api::namespaced(client.clone(), &self.namespace);
        let Some(set) = sets.get_opt(NETMANAGER).await? else {
            println!("there is no DaemonSet {NETMANAGER}");
            return Ok(());
        };
        if let Some(patch) = leaving(&set)? {
            let patch = Patch::Strategic(patch);
            sets.patch(NETMANAGER, &PatchParams::default(), &patch)
                .await?;
        }
        let end = Instant::now() + TIMEOUT;
        loop {
            let set = sets.get(NETMANAGER).await?;
            let status = set.status.unwrap_or_default();
            let all = usize::try_from(status.desired_number_scheduled).unwrap_or_default();
            let progress = self.progress(client, NETMANAGER).await?;
            if status.observed_generation >= set.metadata.generation && progress.is_complete(all) {
                println!("{} nodes have left the mesh", progress.cleaned.len());
                for node in &progress.unavailable {
                    eprintln!(
                        "node {node} is not ready and keeps Weft's plugin: if it returns, take weft-cni out of its CNI configuration and reboot it"
                    );
                }
                return Ok(());
            }
            ensure!(
                Instant::now() < end,
                "{} of {all} nodes have left the mesh within {} s: see the log of container {CLEANER} in the pods of {NETMANAGER} on {:?}",
                progress.cleaned.len(),
                TIMEOUT.as_secs(),
                progress.pending
            );
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// The Deployments of goals stay, and would avoid those nodes for ever.
async fn unmark_nodes(client: &Client) -> anyhow::Result<()> {
    let nodes: Api<Node> = Api::all(client.clone());
    for node in nodes.list(&ListParams::default()).await? {
        if let Err(error) = unmark_node(client, &node).await {
            let name = node.name_any();
            eprintln!("node {name} may keep Weft's label or taint: {error}");
        }
    }
    Ok(())
}

/// Multus starts no pod whose network or plugin is missing. So both stay, but a new node has no plugin.
async fn name_users(client: &Client, namespaces: &[String], network: &str) {
    for namespace in namespaces {
        match network_users(client, namespace, network).await {
            Ok(users) if users.is_empty() => {}
            Ok(users) => println!(
                "warning: in namespace {namespace}, take {network} out of the annotation k8s.v1.cni.cncf.io/networks of {}. \
                 Until then their pods start without net1, and only on nodes that had Weft",
                users.join(", ")
            ),
            Err(error) => eprintln!(
                "failed to list the workloads of namespace {namespace} that name the network {network}: {error}"
            ),
        }
    }
}

/// The nodes of some pods, by name; each is in one set.
#[derive(Debug, Default)]
struct Progress {
    cleaned: BTreeSet<String>,
    /// Not ready, or deleted.
    unavailable: BTreeSet<String>,
    pending: BTreeSet<String>,
}

impl Progress {
    fn of(pods: &[Pod], nodes: &[Node]) -> Self {
        let ready = nodes.iter().filter(|it| is_ready(it));
        let ready: BTreeSet<String> = ready.map(ResourceExt::name_any).collect();
        let node_of = |pod: &Pod| pod.spec.as_ref().and_then(|it| it.node_name.clone());
        let cleaned = pods.iter().filter(|it| has_cleaned(it));
        let cleaned: BTreeSet<String> = cleaned.filter_map(node_of).collect();
        let others = pods.iter().filter_map(node_of);
        let (pending, unavailable) = others
            .filter(|node| !cleaned.contains(node))
            .partition(|node| ready.contains(node));
        Self {
            cleaned,
            unavailable,
            pending,
        }
    }

    /// A node between its old pod and its new one is in no set, so the count must be right too.
    fn is_complete(&self, nodes: usize) -> bool {
        self.pending.is_empty() && self.cleaned.len() + self.unavailable.len() >= nodes
    }
}

fn is_ready(node: &Node) -> bool {
    let conditions = node.status.iter().filter_map(|it| it.conditions.as_ref());
    conditions
        .flatten()
        .any(|it| it.type_ == "Ready" && it.status == "True")
}

fn has_cleaned(pod: &Pod) -> bool {
    let status = pod.status.as_ref();
    let statuses = status.and_then(|it| it.init_container_statuses.as_ref());
    let cleaner = statuses.into_iter().flatten().find(|it| it.name == CLEANER);
    let end = cleaner.and_then(|it| it.state.as_ref()?.terminated.as_ref());
    // A terminating one is left from an earlier uninstall.
    pod.metadata.deletion_timestamp.is_none() && end.is_some_and(|it| it.exit_code == 0)
}

/// The patch that makes each NetManager's pod remove what it made, and then wait. `None` if an earlier run has applied it.
fn leaving(set: &DaemonSet) -> anyhow::Result<Option<Value>> {
    let pod = set.spec.as_ref().and_then(|it| it.template.spec.as_ref());
    let pod = pod.context("DaemonSet weft-netmanager has no pod template")?;
    let mut first = pod.init_containers.iter().flatten();
    if first.any(|it| it.name == CLEANER) {
        return Ok(None);
    }
    let runs = pod.containers.first();
    let runs = runs.context("DaemonSet weft-netmanager has no container")?;
    let options = [
        "--state=",
        "--bpffs=",
        "--tunnels=",
        "--cni-bin=",
        "--cni-conf=",
    ];
    let words = runs.command.iter().flatten().map(String::as_str);
    let kept = words.filter(|word| options.iter().any(|option| word.starts_with(option)));
    let command = ["weft-netmanager", "remove"].into_iter().chain(kept);
    let cleaner = Container {
        name: CLEANER.to_owned(),
        command: Some(command.map(str::to_owned).collect()),
        // An init container may have none of these.
        ports: None,
        readiness_probe: None,
        liveness_probe: None,
        startup_probe: None,
        lifecycle: None,
        ..runs.clone()
    };
    Ok(Some(json!({ "spec": {
        "updateStrategy": { "rollingUpdate": { "maxUnavailable": "100%", "maxSurge": 0 } },
        "template": { "spec": {
            "initContainers": [cleaner],
            "containers": [{ "name": runs.name, "command": ["sleep", "2147483647"], "readinessProbe": null }],
            // A failed install has not made this ConfigMap.
            "volumes": [{ "name": "authority", "configMap": { "name": "weft-authority", "optional": true } }],
        }},
    }})))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(pod: &Value) -> DaemonSet {
        let set =
            json!({ "metadata": {}, "spec": { "selector": {}, "template": { "spec": pod } } });
        serde_json::from_value(set).unwrap()
    }

    fn node(name: &str, ready: &str) -> Node {
        let status = json!({ "conditions": [{ "type": "Ready", "status": ready }] });
        serde_json::from_value(json!({ "metadata": { "name": name }, "status": status })).unwrap()
    }

    /// A pod whose cleaner has ended with `exit_code`, or has not ended.
    fn pod(node: &str, exit_code: Option<i32>) -> Pod {
        let end = exit_code.map(|code| json!({ "exitCode": code }));
        serde_json::from_value(json!({
            "metadata": {},
            "spec": { "nodeName": node, "containers": [] },
            "status": { "initContainerStatuses": [{
                "name": CLEANER, "image": "i", "imageID": "", "ready": false, "restartCount": 0,
                "state": { "terminated": end },
            }] },
        }))
        .unwrap()
    }

    #[test]
    fn a_node_leaves_with_the_folders_and_rights_that_it_ran_with() {
        let set = set(&json!({ "containers": [{
            "name": "netmanager", "image": "i",
            "command": ["weft-netmanager", "run", "--node=n", "--state=/s", "--bpffs=/p", "--cni-bin=/b", "--cni-conf=/c"],
            "ports": [{ "containerPort": 9103 }],
            "volumeMounts": [{ "name": "state", "mountPath": "/s" }],
        }] }));
        let patch = leaving(&set).unwrap().unwrap();
        let pod = &patch["spec"]["template"]["spec"];
        let cleaner = json!({
            "name": "leave", "image": "i",
            "command": ["weft-netmanager", "remove", "--state=/s", "--bpffs=/p", "--cni-bin=/b", "--cni-conf=/c"],
            "volumeMounts": [{ "name": "state", "mountPath": "/s" }],
        });
        assert_eq!(pod["initContainers"], json!([cleaner]));
        assert_eq!(pod["volumes"][0]["configMap"]["optional"], true);
    }

    #[test]
    fn a_second_run_keeps_the_command_of_the_first() {
        let set = set(&json!({
            "initContainers": [{ "name": CLEANER }],
            "containers": [{ "name": "netmanager", "command": ["sleep", "1"] }],
        }));
        assert_eq!(leaving(&set).unwrap(), None);
    }

    #[test]
    fn only_ready_nodes_are_waited_for() {
        let nodes = [node("a", "True"), node("b", "True"), node("c", "Unknown")];
        let (done, dead) = (pod("a", Some(0)), pod("c", None));
        for (on_b, is_complete) in [
            (vec![pod("b", Some(0))], true),
            (vec![pod("b", Some(1))], false),
            (vec![pod("b", None)], false),
            (vec![], false),
        ] {
            let pods = [vec![done.clone(), dead.clone()], on_b].concat();
            let progress = Progress::of(&pods, &nodes);
            assert_eq!(progress.is_complete(3), is_complete, "{progress:?}");
            assert_eq!(progress.unavailable, BTreeSet::from(["c".to_owned()]));
        }
    }
}
