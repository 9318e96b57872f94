//! The membership of a cluster's only lead, which the chart runs with `leads.advertise`.
//!
//! ```text
//!  this cluster reaches the leads --> its pod listens --> learner --> voter --> every lead reaches it
//!                                                            '--------- otherwise it is removed again
//! ```
//!
//! Each install and upgrade checks the membership, and an uninstall ends it.

use std::{fs, iter::repeat, path::PathBuf, time::Duration};

use anyhow::{Context, bail, ensure};
use backon::Retryable;
use clap::Args;
use control_api::http::{Lead, LeadAdded, LeadRequest};
use k8s_openapi::api::{apps::v1::StatefulSet, batch::v1::Job};
use kube::{
    Api, Client,
    api::{DeleteParams, ListParams, Patch, PatchParams},
};
use netmanager_api::dial::HostPort;
use serde_json::json;
use tokio::{
    net::TcpStream,
    sync::Mutex,
    time::{Instant, sleep, timeout},
};

use super::{
    group::{Group, service},
    objects::{Contents, Objects},
};
use crate::client::{ApiRequest, settled};

const STATEFUL_SET: &str = "weft-lead";
const POD: &str = "weft-lead-0";
const START: &str = "weft-lead-start";
/// A hook that fails leaves the release pending, and Helm upgrades no such release.
const UNBLOCK_HELM: &str =
    "run helm rollback with the last revision that helm history does not show as pending or failed";
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// For the pod's volume and image, for the first election, and for a large snapshot.
const START_TIMEOUT: Duration = Duration::from_secs(300);
/// The init Job's grace period, and the time for its kubelet to learn of the deletion.
const INIT_GRACE: Duration = Duration::from_secs(3);
/// For a running lead to be reached.
const REACH_TIMEOUT: Duration = Duration::from_secs(30);

/// Repeats `attempt` until it succeeds, or returns its last error.
async fn retry<T>(
    within: Duration,
    attempt: impl AsyncFnMut() -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let (end, mut logged) = (Instant::now() + within, String::new());
    let log = |error: &anyhow::Error, _: Duration| {
        if std::mem::replace(&mut logged, format!("{error:#}")) != logged {
            println!("waiting: {logged}");
        }
    };
    // The future of a plain closure cannot borrow `attempt` mutably.
    let attempt = &Mutex::new(attempt);
    let once = move || async move { (*attempt.lock().await)().await };
    let attempts = once.retry(repeat(POLL_INTERVAL)).notify(log);
    attempts.when(|_| Instant::now() < end).await
}

/// The ConfigMap [`START`], which outlives an uninstall.
struct Start {
    /// Replaces the lead's `--peer` by `--join`, so that a lead which loses its volume founds no second group.
    option: String,
    /// This cluster's member. A lead of the same name may be another cluster's.
    id: Option<u64>,
}

impl Start {
    async fn read(objects: &Objects) -> anyhow::Result<Option<Self>> {
        let map = objects.maps.get_opt(START).await;
        let data = map
            .with_context(|| format!("failed to read ConfigMap {START}"))?
            .and_then(|it| it.data);
        Ok(data.map(|mut it| Self {
            option: it.remove("START").unwrap_or_default(),
            id: it.get("MEMBER").and_then(|it| it.parse().ok()),
        }))
    }

    async fn write(&self, objects: &Objects) -> anyhow::Result<()> {
        let id = self.id.map(|it| it.to_string()).unwrap_or_default();
        let map = json!({
            "apiVersion": "v1", "kind": "ConfigMap", "metadata": { "name": START }, "data": { "START": self.option, "MEMBER": id },
        });
        let params = PatchParams::apply("weft-init").force();
        let written = objects.maps.patch(START, &params, &Patch::Apply(map)).await;
        written
            .map(drop)
            .with_context(|| format!("failed to write ConfigMap {START}"))
    }
}

pub(super) struct Member<'a> {
    pub(super) name: &'a str,
    pub(super) address: &'a HostPort,
    pub(super) objects: &'a Objects,
}

impl Member<'_> {
    /// Returns once the lead votes at its address.
    pub(super) async fn ensure(&self, group: &mut Group) -> anyhow::Result<()> {
        let Self { name, address, .. } = self;
        let members = retry(START_TIMEOUT, async || group.members().await).await.context(
            "the leads have no leader, or none answers: check their pods and ports. Only if the volumes of all are lost, save the Secret weft-authority, and follow \"Loss of all leads\" in docs/kubernetes/leads.md",
        )?;
        let (own, others): (Vec<_>, Vec<_>) = members.into_iter().partition(|it| it.name == *name);
        let (start, own) = (Start::read(self.objects).await?, own.last());
        // A founder is a member from its first start on.
        let is_ours = |it: &Lead| {
            start.as_ref().map_or(*name == POD, |start| {
                start.id == Some(it.id) || it.host() == **address
            })
        };
        if let Some(other) = own.filter(|it| !is_ours(it)) {
            bail!(
                "lead {name} is a member already, at {}: if that one is gone for good, run weft lead remove {name}",
                other.host()
            );
        }
        let mut leads =
            Vec::from_iter(others.iter().map(|it| format!("{}={}", it.name, it.host())));
        if leads.is_empty() {
            leads.push(format!("{name}={address}"));
        }
        let option = format!("--join={}", leads.join(","));
        let next = Start {
            option,
            id: own.map(|it| it.id),
        };
        next.write(self.objects).await?;
        match own {
            Some(own) if own.role != "learner" => self.follow(group).await?,
            _ => {
                if let Some(own) = own {
                    group.remove_member(own.id).await?;
                }
                if start.is_some() {
                    // It reads the leads' addresses at its start, and may be in a long back-off.
                    let _ = self
                        .objects
                        .pods
                        .delete(POD, &DeleteParams::default())
                        .await;
                }
                self.add(group, &others, next).await?;
            }
        }
        match others.is_empty() {
            true => println!(
                "lead {name} advertises {address}; the next lead to join checks that other clusters reach it there"
            ),
            false => println!("lead {name} votes at {address}"),
        }
        Ok(())
    }

    /// Waits until a voter has taken the address from its file.
    async fn follow(&self, group: &mut Group) -> anyhow::Result<()> {
        let Self { name, address, .. } = self;
        // A change of a pod makes the kubelet refresh its volumes now, instead of within a minute or two.
        let patch = Patch::Merge(
            json!({ "metadata": { "annotations": { "weft.dev/advertise": address.to_string() } } }),
        );
        let _ = self
            .objects
            .pods
            .patch(POD, &PatchParams::default(), &patch)
            .await;
        retry(START_TIMEOUT, async || {
            let members = group.members().await?;
            let own = members.iter().find(|it| it.name == *name && it.answers);
            let own = own.with_context(|| format!(
                "the leader does not reach lead {name}: check its pod, and that {address} leads to the Service weft-leads. If its volume is lost, run weft lead remove {name}, and then helm upgrade"
            ))?;
            ensure!(
                own.host() == **address && address.socket_addr().is_none_or(|it| it == own.address),
                "lead {name} keeps the address {} until the other leads reach it at {address}, and no longer at the old one",
                own.address
            );
            Ok(())
        })
        .await
    }

    async fn add(&self, group: &mut Group, others: &[Lead], start: Start) -> anyhow::Result<()> {
        let Self { name, address, .. } = self;
        for other in others.iter().filter(|it| it.answers) {
            let reached = group.members_at(other).await;
            reached.with_context(|| format!("this cluster does not reach lead {} at {}: open that port, or correct its leads.advertise", other.name, other.host()))?;
        }
        // A learner holds up all other changes of the membership, so it is added only once it runs.
        let service = service(&self.objects.namespace)?.to_string();
        retry(START_TIMEOUT, async || {
            let connected = timeout(3 * POLL_INTERVAL, TcpStream::connect(&service)).await;
            ensure!(
                connected.is_ok_and(|it| it.is_ok()),
                "pod {POD} does not listen: kubectl describe shows why"
            );
            Ok(())
        })
        .await?;
        let request = LeadRequest {
            name: (*name).to_owned(),
            address: (*address).clone(),
            replaces: None,
        };
        let request = ApiRequest::post("/v1/leads").json(&request)?;
        // Another cluster may be joining.
        let added: LeadAdded = retry(3 * REACH_TIMEOUT, async || group.ask(&request).await).await?;
        let voted = async {
            Start {
                id: Some(added.id),
                ..start
            }
            .write(self.objects)
            .await?;
            self.votes(group, added.id).await
        };
        if let Err(error) = voted.await {
            let removed = retry(REACH_TIMEOUT, async || group.remove_member(added.id).await).await;
            removed.with_context(|| {
                format!("{error:#}; run weft lead remove {name}, since this job failed to")
            })?;
            bail!(
                "{error:#}: leads.advertise is {address}, which must lead to the Service weft-leads from all other leads. Open that port, or correct the value with helm upgrade"
            );
        }
        Ok(())
    }

    async fn votes(&self, group: &mut Group, id: u64) -> anyhow::Result<()> {
        let name = self.name;
        retry(REACH_TIMEOUT, async || {
            // Another lead may have joined since this job began.
            let members = group.members().await?;
            for other in members.iter().filter(|it| it.answers && it.id != id) {
                let seen = group.members_at(other).await?;
                ensure!(
                    seen.iter().any(|it| it.id == id && it.answers),
                    "lead {} does not reach lead {name}; open this lead's port to it, or correct leads.advertise with helm upgrade",
                    other.name
                );
            }
            Ok(())
        })
        .await?;
        retry(START_TIMEOUT, async || {
            ensure!(
                settled(&group.members().await?, id),
                "lead {name} has not caught up"
            );
            Ok(())
        })
        .await
    }
}

/// The number of leads that the cluster is set to run; 0 before the first install.
async fn replicas(client: &Client, namespace: &str) -> anyhow::Result<i32> {
    let sets: Api<StatefulSet> = Api::namespaced(client.clone(), namespace);
    let set = sets.get_opt(STATEFUL_SET).await;
    let set = set.with_context(|| format!("failed to read StatefulSet {STATEFUL_SET}"))?;
    Ok(set.map_or(0, |it| it.spec.and_then(|it| it.replicas).unwrap_or(1)))
}

/// Takes this cluster's lead out of the group before the chart deletes it. The last lead stays, with its volume.
pub(super) async fn leave(client: &Client, namespace: &str) -> anyhow::Result<()> {
    let objects = Objects::new(client, namespace);
    // It would add the lead again.
    let jobs: Api<Job> = Api::namespaced(client.clone(), namespace);
    let init = ListParams::default().labels("app.kubernetes.io/name=weft-init");
    jobs.delete_collection(&DeleteParams::foreground(), &init)
        .await?;
    sleep(INIT_GRACE).await;
    let Some(Start {
        option,
        id: Some(id),
    }) = Start::read(&objects).await?
    else {
        return Ok(());
    };
    let is_stopped = replicas(client, namespace).await? == 0;
    let others = Vec::from_iter(
        option
            .split(',')
            .filter_map(|it| it.rsplit('=').next()?.parse().ok()),
    );
    let removed = async {
        let mut group = Group::of(&objects, &others).await?;
        if group.members().await?.iter().all(|it| it.id == id) {
            return Ok(());
        }
        group.remove_member(id).await?;
        Start { option, id: None }.write(&objects).await
    };
    match removed.await {
        Err(error) if is_stopped => {
            eprintln!("warning: this cluster's lead may still be member {id}: run weft lead remove for it. The cause: {error:#}");
            Ok(())
        }
        result => result.with_context(|| format!(
            "nothing was deleted, because this cluster's lead cannot leave its group. Bring the other leads back, or take those that are gone out with weft lead remove. \
             To give the mesh up, first run kubectl -n {namespace} scale statefulset {STATEFUL_SET} --replicas 0. \
             If Helm now refuses upgrades, {UNBLOCK_HELM}"
        )),
    }
}

#[derive(Debug, Args)]
pub(crate) struct RollBack {
    /// The Kubernetes namespace of the chart.
    #[arg(long, value_name = "NAMESPACE")]
    namespace: String,
    /// This cluster has founded the mesh.
    #[arg(long)]
    founder: bool,
}

impl RollBack {
    pub(super) async fn run(&self, client: &Client) -> anyhow::Result<()> {
        let Some(start) = Start::read(&Objects::new(client, &self.namespace)).await? else {
            return Ok(());
        };
        ensure!(
            !self.founder,
            "that revision has no leads.advertise, and would cut this cluster's lead off from the others. Nothing was changed, but Helm now refuses upgrades: \
             first {UNBLOCK_HELM}, and then set the values that you want with helm upgrade"
        );
        match start.id {
            Some(_) => leave(client, &self.namespace).await,
            None => Ok(()),
        }
    }
}

#[derive(Debug, Args)]
pub(crate) struct Shrink {
    /// The Kubernetes namespace of the leads.
    #[arg(long, value_name = "NAMESPACE")]
    namespace: String,
    /// The mounted Secret weft-admin; empty before the first install.
    #[arg(long, value_name = "DIR")]
    credentials: PathBuf,
}

impl Shrink {
    pub(super) async fn run(&self, client: &Client) -> anyhow::Result<()> {
        // Argo CD runs this before every sync, also before one that repairs the only lead.
        if retry(REACH_TIMEOUT, async || {
            replicas(client, &self.namespace).await
        })
        .await?
            <= 1
        {
            println!("this cluster has no further leads");
            return Ok(());
        }
        let files = ["tls.crt", "tls.key", "ca.crt"]
            .map(|it| Some((it.to_owned(), fs::read(self.credentials.join(it)).ok()?)));
        let files: Option<Contents> = files.into_iter().collect();
        let files = files.context("Secret weft-admin is missing, so this job cannot remove the further leads: create it from your copy")?;
        let mut group = Group::new(vec![service(&self.namespace)?; 3], &files)?;
        let request = ApiRequest::get("/v1/leads?consistent=false");
        loop {
            let listed: control_api::http::List<Lead> =
                retry(REACH_TIMEOUT, async || group.ask(&request).await).await?;
            let is_further = |it: &&Lead| it.name != POD && it.name.starts_with("weft-lead-");
            // Those that are down go first, since the rest must keep a majority.
            let Some(further) = listed
                .items
                .iter()
                .filter(is_further)
                .min_by_key(|it| it.answers)
            else {
                return Ok(());
            };
            retry(REACH_TIMEOUT, async || {
                let members = group.members().await?;
                ensure!(
                    members.iter().any(|it| it.name == POD && it.answers),
                    "lead {POD}, which is to stay, does not answer: check its pod"
                );
                group.remove_member(further.id).await
            })
            .await?;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use kube::client::Body;

    use super::*;

    /// An API server that has this object under every name.
    fn cluster(object: Option<serde_json::Value>) -> Client {
        let absent =
            json!({ "kind": "Status", "status": "Failure", "reason": "NotFound", "code": 404 });
        let (code, body) = object.map_or((404, absent), |it| (200, it));
        let answer = move |_| {
            let body = Body::from(body.to_string().into_bytes());
            let response = http::Response::builder().status(code).body(body);
            std::future::ready(Ok::<_, Infallible>(response.unwrap()))
        };
        Client::new(tower::service_fn(answer), "weft")
    }

    #[tokio::test]
    async fn only_a_cluster_with_further_leads_needs_them_before_an_upgrade() {
        let dir = tempfile::tempdir().unwrap();
        let shrink = Shrink {
            namespace: "weft".to_owned(),
            credentials: dir.path().to_owned(),
        };
        for (replicas, passes) in [(None, true), (Some(1), true), (Some(3), false)] {
            let set = replicas.map(|it| json!({ "metadata": {}, "spec": { "replicas": it, "selector": {}, "template": {} } }));
            let result = shrink.run(&cluster(set)).await;
            assert_eq!(result.is_ok(), passes, "{replicas:?}: {result:?}");
        }
    }

    #[tokio::test]
    async fn a_refused_rollback_names_the_step_that_lets_helm_upgrade_again() {
        let back = RollBack {
            namespace: "weft".to_owned(),
            founder: true,
        };
        back.run(&cluster(None)).await.unwrap();
        let start = json!({ "metadata": {}, "data": { "START": "--join=a=b:1" } });
        let error = back.run(&cluster(Some(start))).await.unwrap_err();
        assert!(
            error.to_string().contains("first run helm rollback"),
            "{error}"
        );
    }
}
