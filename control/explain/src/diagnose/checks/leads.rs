//! The leads: reachability, quorum, lag, disks and the size of the group.

use std::collections::{BTreeMap, BTreeSet};

use control_api::http::{Lead, LostHistory, Status};
use control_model::goal::Bytes;

use super::{Findings, names};
use crate::{
    diagnose::{
        report::Verdict,
        snapshot::{MeshView, Origin, Snapshot},
    },
    show::units::{counted, moment},
};

/// Log entries that a lead may be behind. Under load, a few batches are always in flight.
const MAX_LAG: u64 = 1_000;

pub(super) fn check(snapshot: &Snapshot, found: &mut Findings) {
    addresses(snapshot, found);
    let Some(mesh) = &snapshot.mesh else {
        if snapshot.probes.is_empty() {
            found.not_checked("cannot query the leads without credentials", "");
        }
        return;
    };
    quorum(snapshot, &mesh.status, found);
    if let Some(loss) = &mesh.status.lost_history {
        lost_history(loss, found);
    }
    for (what, failure) in [
        ("leads", mesh.leads.as_ref().err()),
        ("clusters", mesh.clusters.as_ref().err()),
        ("nodes", mesh.nodes.as_ref().err()),
    ] {
        if let Some(failure) = failure {
            let lead = &mesh.status.lead;
            let message = format!("lead {lead} failed to list the {what}: {failure}");
            found.fault(message, failure.remedy());
        }
    }
    if !mesh.members().is_empty() {
        members(snapshot, mesh, found);
        disks(mesh.members(), found);
        single_points(mesh, found);
        majority_in_one_cluster(mesh, found);
    }
}

/// Reports the addresses that give no status. [`members`] reports those of leads that are down.
fn addresses(snapshot: &Snapshot, found: &mut Findings) {
    let members = snapshot.mesh.as_ref().map_or(&[][..], MeshView::members);
    for probe in &snapshot.probes {
        let (address, Err(failure)) = (&probe.address, &probe.outcome) else {
            continue;
        };
        let member = members.iter().find(|it| it.address.to_string() == *address);
        match member {
            Some(lead) if !lead.answers => {}
            Some(lead) => {
                let verdict = match probe.origin {
                    Origin::User => Verdict::Warning,
                    Origin::Membership | Origin::Own => Verdict::NotChecked,
                };
                let name = &lead.name;
                let message = format!(
                    "lead {name} is reachable from the other leads, but not from this machine at {address}: {failure}"
                );
                let remedy = "pass --lead with an address of that lead that this machine can reach";
                found.add(verdict, message, remedy);
            }
            None => {
                let verdict = match snapshot.mesh {
                    Some(_) => Verdict::Warning,
                    None => Verdict::Fault,
                };
                let message = format!("no lead answers at {address}: {failure}");
                found.add(verdict, message, failure.remedy());
            }
        }
    }
}

fn quorum(snapshot: &Snapshot, best: &Status, found: &mut Findings) {
    if best.stale {
        return found.fault(
            "no quorum: no lead that answers reaches a majority, so changes and failover wait",
            "start or reconnect the missing leads; if a majority is gone for good, see weft lead recover --help",
        );
    }
    let mut incarnations = BTreeSet::new();
    for reply in snapshot.replies() {
        let status = &reply.status;
        if status.stale {
            found.fault(
                format!("lead {} does not reach the majority", status.lead),
                "let the leads connect to each other in both directions, and read its log",
            );
        } else {
            incarnations.extend(status.mesh.as_ref().map(|it| it.incarnation));
        }
    }
    if incarnations.len() > 1 {
        return found.fault(
            format!("the leads form separate groups, of incarnations {incarnations:?}"),
            "the group of the lower incarnation may have changes that the other lacks: save them with weft backup, stop its leads, rename their data directories, and add them again with weft lead add",
        );
    }
    let leader = best.leader.as_ref().unwrap_or(&best.lead);
    found.ok(format!(
        "lead {leader} is the leader and has a quorum, in term {}",
        best.term
    ));
}

/// An admin who restores or recovers knows of the loss, so that is no fault.
fn lost_history(loss: &LostHistory, found: &mut Findings) {
    let (verdict, cause) = match loss.cause.as_str() {
        "restore" => (Verdict::Warning, "a backup was restored on new leads"),
        "recovery" => (Verdict::Warning, "one lead was recovered from its group"),
        _ => (Verdict::Fault, "a cluster had seen more than they had"),
    };
    let at = moment(loss.at_ms);
    found.add(
        verdict,
        format!("the leads have lost history ({cause}, at {at}): revoked certificates and tokens, deleted applications and secrets, and earlier quotas, rights and drains may be back"),
        "repeat the changes that weft audit lacks, revocations first; then run weft lead acknowledge-loss as an admin",
    );
    if !loss.credentials.is_empty() {
        let credentials = names(&loss.credentials);
        found.warning(
            format!("lost history: these are valid, and may have been revoked: {credentials}"),
            "revoke those again that you had revoked; weft status -o json lists them all",
        );
    }
    if !loss.applications.is_empty() {
        let applications = names(&loss.applications);
        found.warning(
            format!("lost history: no cluster ran these applications, which may have been deleted: {applications}"),
            "delete those again that you had deleted; weft status -o json lists them all",
        );
    }
}

fn members(snapshot: &Snapshot, mesh: &MeshView, found: &mut Findings) {
    let members = mesh.members();
    let newest = members.iter().filter_map(|it| it.applied_index).max();
    let before = found.len();
    for lead in members {
        let (name, address) = (&lead.name, lead.address.to_string());
        let applied = newest.zip(lead.applied_index);
        let lag = applied.map_or(0, |(newest, own)| newest - own);
        if !lead.answers {
            let probe = snapshot.probes.iter().find(|it| it.address == address);
            let why = match probe.map(|it| &it.outcome) {
                Some(Err(failure)) => format!(", nor this machine: {failure}"),
                Some(Ok(_)) => ", but answers this machine".to_owned(),
                None => String::new(),
            };
            let asked = &mesh.status.lead;
            found.fault(
                format!("lead {name} at {address} does not answer lead {asked}{why}"),
                "start or reconnect it; if its disk is lost, use weft lead replace",
            );
        } else if lead.role == "learner" {
            found.warning(
                format!("lead {name} is a learner, {lag} entries behind, and does not vote yet"),
                "wait until it has caught up: weft lead list",
            );
        } else if lag > MAX_LAG {
            found.warning(
                format!("lead {name} is {lag} entries behind"),
                "check its disk, its CPU and its link to the leader",
            );
        }
    }
    if found.len() == before {
        let all: Vec<_> = members.iter().map(|it| &it.name).collect();
        found.ok(format!(
            "every lead answers and is up to date: {}",
            names(&all)
        ));
    }
    let differs = |lead: &&Lead| lead.state.as_ref().is_some_and(|it| it.differs);
    let differing: Vec<_> = members.iter().filter(differs).map(|it| &it.name).collect();
    if !differing.is_empty() {
        found.fault(
            format!("the leads' states differ: {}", names(&differing)),
            "take a backup, compare STATE in weft lead list, and replace the lead that differs with weft lead replace",
        );
    }
    let voters = members.iter().filter(|it| it.role != "learner").count();
    if voters > 0 && voters % 2 == 0 {
        let fewer = counted(voters - 1, "lead");
        found.warning(
            format!("{voters} leads tolerate no more failures than {fewer}"),
            "aim for an odd number: weft lead add, or weft lead remove",
        );
    }
}

/// A mesh of one machine fails with it in any case.
fn single_points(mesh: &MeshView, found: &mut Findings) {
    const REMEDY: &str = "make more hosts leads: weft node join-string CLUSTER --as-lead";
    let nodes = mesh.nodes.as_ref().map_or(&[][..], |it| &it.items);
    let signers: Vec<_> = mesh
        .members()
        .iter()
        .filter(|it| it.issuer_ends_ms.is_some())
        .collect();
    match (mesh.members(), &signers[..]) {
        ([only], _) if nodes.iter().any(|it| it.is_standby) && nodes.len() > 1 => {
            found.warning(format!("lead {} is a single point of failure: without it nothing changes or fails over", only.name), REMEDY);
        }
        ([_, _, ..], [only]) if mesh.members().iter().all(|it| it.answers) => found.warning(
            format!(
                "lead {} is a single point of failure: no other lead can renew certificates",
                only.name
            ),
            "give every lead an issuer: weft cert issue --role lead --issuer",
        ),
        _ => {}
    }
}

/// A lead on a host has the name of its node.
fn majority_in_one_cluster(mesh: &MeshView, found: &mut Findings) {
    if mesh.clusters.as_ref().is_ok_and(|it| it.items.len() < 2) {
        return;
    }
    let nodes = mesh.nodes.as_ref().map_or(&[][..], |it| &it.items);
    let voters = Vec::from_iter(mesh.members().iter().filter(|it| it.role != "learner"));
    let mut by_cluster: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for lead in &voters {
        let mut namesakes = nodes.iter().filter(|it| it.name == lead.name);
        let host = namesakes.next().filter(|_| namesakes.next().is_none());
        if let Some(cluster) = lead.cluster.as_ref().or(host.map(|it| &it.cluster)) {
            by_cluster.entry(cluster).or_default().push(&lead.name);
        }
    }
    if let Some((cluster, leads)) = by_cluster
        .iter()
        .find(|(_, it)| 2 * it.len() > voters.len())
    {
        found.warning(
            format!("cluster {cluster} holds a majority of the leads ({}): without it nothing changes or fails over", names(leads)),
            "run a lead in each of three clusters: weft cluster join-string NAME --as-lead on Kubernetes, weft node join-string CLUSTER --as-lead on hosts",
        );
    }
}

fn disks(members: &[Lead], found: &mut Findings) {
    const REMEDY: &str = "free space on the file system of its --data";
    let before = found.len();
    let mut unknown = Vec::new();
    for lead in members {
        let Some(disk) = lead.disk else {
            unknown.push(&lead.name);
            continue;
        };
        let free = Bytes::new(disk.free_bytes).rounded();
        let reserve = Bytes::new(disk.reserve_bytes).rounded();
        let message = format!(
            "lead {} has {free} of disk left; its reserve is {reserve}",
            lead.name
        );
        if disk.is_short {
            found.fault(message, REMEDY);
        } else if disk.free_bytes < disk.reserve_bytes.saturating_mul(2) {
            found.warning(message, REMEDY);
        }
    }
    let least = members.iter().filter_map(|it| Some(it.disk?.free_bytes));
    if !unknown.is_empty() {
        found.not_checked(
            format!(
                "these leads did not report their free disk space: {}",
                names(&unknown)
            ),
            "",
        );
    } else if let Some(least) = least.min().filter(|_| found.len() == before) {
        let least = Bytes::new(least).rounded();
        found.ok(format!("every lead has at least {least} of disk left"));
    }
}
