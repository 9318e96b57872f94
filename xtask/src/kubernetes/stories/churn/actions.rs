//! Takes the steps on the clusters, on both twins alike.

use std::{thread, time::Duration};

use anyhow::{Result, ensure};
use serde_json::json;

use super::{
    manifests::{self, GOAL, PLAIN, SECRET, WEB},
    model::{Model, Site, Step, Workload},
    snapshot::group,
};
use crate::kubernetes::{
    cluster::{Cluster, NODES, wait},
    stories::{
        pods,
        standby::{self, name},
    },
    testbed::{PATIENCE, Testbed},
};

/// The time for which a limit keeps the twins from replacing their pods.
const SHORTAGE: Duration = Duration::from_secs(10);
/// The time without NetManagers before the round's other step, which exceeds the agent's patience with a silent node.
const ABSENCE: Duration = Duration::from_secs(35);
/// The time without them after that step, in which its effect shows.
const AFTERMATH: Duration = Duration::from_secs(15);
const CRD: &str = "customresourcedefinition meshapplications.weft.dev";

pub(super) fn create(bed: &Testbed, model: &Model) -> Result<()> {
    set_secret(bed, model)?;
    for site in Site::ALL {
        let objects = pods::list(&manifests::objects(model, site));
        // The CRDs take a moment to be served.
        wait(PATIENCE, || site.cluster(bed).apply(&objects))?;
    }
    Ok(())
}

/// Takes a round's steps, and applies them to the model.
pub(super) fn take_all(bed: &Testbed, steps: &[Step], model: &mut Model) -> Result<()> {
    let mut take_each = || {
        steps.iter().try_for_each(|step| {
            let before = model.clone();
            model.apply(step);
            take(bed, step, &before, model)
        })
    };
    let Some(site) = steps.iter().find_map(Step::withheld_site) else {
        return take_each();
    };
    pods::without_netmanagers(site.cluster(bed), "none", || {
        thread::sleep(ABSENCE);
        take_each()?;
        thread::sleep(AFTERMATH);
        Ok(())
    })
}

/// Returns without waiting for the step's effect, so that the next one overlaps with it.
fn take(bed: &Testbed, step: &Step, before: &Model, after: &Model) -> Result<()> {
    begin(bed, step, before, after)?;
    let Some(limit) = before.limit.filter(|_| after.limit.is_none()) else {
        return Ok(());
    };
    if *step != Step::Lift {
        thread::sleep(SHORTAGE);
    }
    apply_changes(bed, before, after)?;
    limit.lift(after.goal_site.cluster(bed))
}

fn begin(bed: &Testbed, step: &Step, before: &Model, after: &Model) -> Result<()> {
    let delete_part = |site: Site, pods: &str| {
        let line = format!("-n weft-system delete pod --wait=false {pods}");
        site.cluster(bed).kubectl(&line).map(drop)
    };
    match *step {
        Step::Edit(_)
        | Step::Update(_)
        | Step::StuckUpdate(_)
        | Step::Revert(_)
        | Step::DeniedUpdate
        | Step::Scale(..) => apply_changes(bed, before, after),
        Step::RotateSecret => {
            set_secret(bed, after)?;
            weft(bed, &format!("restart shop/{GOAL}/web"), "")?;
            apply_changes(bed, before, after)
        }
        Step::DeletePods(workload) => {
            let cluster = after.site(workload).cluster(bed);
            let names = ready_pods(cluster, workload)?.concat().join(" ");
            if !names.is_empty() {
                cluster.kubectl(&format!(
                    "-n shop delete pod --ignore-not-found --wait=false {names}"
                ))?;
            }
            Ok(())
        }
        Step::EvictPod(workload) => {
            let cluster = after.site(workload).cluster(bed);
            let twins = ready_pods(cluster, workload)?;
            twins
                .iter()
                .filter_map(|it| it.first())
                .try_for_each(|pod| evict(cluster, pod))
        }
        Step::RestartAgent(site) => {
            let (active, _) = wait(PATIENCE, || standby::active(site.cluster(bed)))?;
            delete_part(site, name(&active))
        }
        Step::RestartNetManagers(site) => {
            delete_part(site, "-l app.kubernetes.io/name=weft-netmanager")
        }
        Step::RestartLead(number) => delete_part(Site::Berlin, &format!("weft-lead-{number}")),
        // Each node has a PID namespace of its own, and starts its kubelet again.
        Step::RestartKubelets(site) => NODES.iter().try_for_each(|node| {
            let cluster = site.cluster(bed);
            cluster.on(node, "kill -KILL $(pidof kubelet)").map(drop)
        }),
        Step::RemoveCrd => bed.paris.kubectl(&format!("delete {CRD}")).map(drop),
        Step::RestoreCrd => restore_crd(bed),
        Step::Cut => bed.paris.set_uplink("down"),
        Step::Heal => bed.paris.set_uplink("up"),
        Step::Impose(limit) => limit.impose(after.goal_site.cluster(bed)),
        Step::Lift | Step::WithholdNetManagers(_) => Ok(()),
    }
}

/// Copies it from berlin, whose Helm release has the same name.
fn restore_crd(bed: &Testbed) -> Result<()> {
    let mut crd = bed.berlin.get(CRD)?;
    let had = crd["metadata"].take();
    crd["metadata"] =
        json!({ "name": had["name"], "labels": had["labels"], "annotations": had["annotations"] });
    let line = "apply --server-side --field-manager helm -f -";
    bed.paris.kubectl_with(line, &crd.to_string()).map(drop)
}

/// Fails while one of Weft's pods restarts. Without leads, they need not get ready.
pub(super) fn parts_are_ready(bed: &Testbed, model: &Model) -> Result<()> {
    for site in Site::ALL {
        for pod in site.cluster(bed).list("pods -n weft-system -l !job-name")? {
            let runs = pod["status"]["phase"] == "Running"
                && pod["metadata"]["deletionTimestamp"].is_null();
            ensure!(
                pods::is_ready(&pod) || (runs && !model.has_leads(site)),
                "{} in {site:?} is not ready",
                name(&pod)
            );
        }
    }
    Ok(())
}

pub(super) fn clear(bed: &Testbed, model: &Model) -> Result<()> {
    let lifted = model.limit.map(|it| it.lift(model.goal_site.cluster(bed)));
    let healed = bed.paris.set_uplink("up").and(lifted.unwrap_or(Ok(())));
    let restored = model.lacks_crd.then(|| restore_crd(bed));
    let healed = healed.and(restored.unwrap_or(Ok(())));
    let deleted = Site::ALL.map(|site| {
        let objects = pods::list(&manifests::objects(model, site));
        site.cluster(bed)
            .kubectl_with("delete --ignore-not-found --wait=false -f -", &objects)
            .map(drop)
    });
    deleted.into_iter().fold(healed, Result::and)?;
    bed.soon("nothing of the workloads is left", || {
        for cluster in bed.clusters() {
            let all = cluster.kubectl("-n shop get -o name pods,replicasets,services,secrets,serviceimports,meshapplications")?;
            let left: Vec<_> = all.lines().filter(|it| it.contains("/churn-")).collect();
            ensure!(left.is_empty(), "{} has {left:?}", cluster.name());
        }
        Ok(())
    })?;
    weft(bed, &format!("secret delete shop/{SECRET}"), "")
}

fn apply_changes(bed: &Testbed, before: &Model, after: &Model) -> Result<()> {
    for site in Site::ALL {
        let [old, mut new] = [before, after].map(|it| manifests::objects(it, site));
        new.retain(|it| !old.contains(it));
        if !new.is_empty() {
            site.cluster(bed).apply(&pods::list(&new))?;
        }
    }
    Ok(())
}

/// The names of the ready pods, for each twin that has pods of its own.
fn ready_pods(cluster: &Cluster, workload: Workload) -> Result<Vec<Vec<String>>> {
    let all = cluster.list("pods")?;
    let names = |wanted| {
        let ready = all
            .iter()
            .filter(|it| group(it) == wanted && pods::is_ready(it));
        ready.map(|it| name(it).to_owned()).collect()
    };
    Ok(match workload {
        Workload::Web(_) => vec![names(WEB)],
        Workload::Goal => vec![names(GOAL), names(PLAIN)],
    })
}

fn evict(cluster: &Cluster, pod: &str) -> Result<()> {
    let eviction =
        json!({ "apiVersion": "policy/v1", "kind": "Eviction", "metadata": { "name": pod } });
    let line = format!("create --raw /api/v1/namespaces/shop/pods/{pod}/eviction -f -");
    cluster.kubectl_with(&line, &eviction.to_string()).map(drop)
}

fn set_secret(bed: &Testbed, model: &Model) -> Result<()> {
    weft(
        bed,
        &format!("secret set shop/{SECRET}"),
        &manifests::secret_value(model),
    )
}

/// Retries, because the round's other step may restart the lead whose pod runs the command.
fn weft(bed: &Testbed, line: &str, input: &str) -> Result<()> {
    wait(PATIENCE, || bed.berlin.weft(line, input)).map(drop)
}
