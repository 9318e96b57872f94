//! A lead's view of its group and the mesh.

use control_api::http::{Member, Mesh, Status};
use control_planner::plan::Failover;
use control_raft::GroupStatus;
use weft_lead_leader::{Lead, leases::failover};

use crate::show::paths;

pub(super) async fn of(lead: &Lead) -> Status {
    let stale = lead.catch_up_now().await.is_err();
    let age_ms = match stale {
        true => super::Freshness::stale(lead).await.age_ms,
        false => Some(0),
    };
    let leader = lead.leader().map(|(_, member)| member.name);
    let members = lead.members();
    let known = |standing: GroupStatus<'_>| (standing.term(), standing.written());
    let (term, log_index) = lead.group.see(known);
    let applied_index = lead.replica.applied();
    lead.read_much(|base| {
        let lease_ms = base.meta().lease_ms();
        Status {
            lead: lead.name.clone(),
            leader,
            term,
            members: members
                .into_iter()
                .map(|member| Member {
                    name: member.name,
                    address: member.address,
                })
                .collect(),
            log_index,
            applied_index,
            mesh: base.meta().mesh().map(|mesh| Mesh {
                name: mesh.name.clone(),
                prefix6: mesh.prefix6.to_string(),
                prefix4: mesh.prefix4.map(|prefix| prefix.to_string()),
                incarnation: mesh.incarnation,
                lease_ms,
            }),
            log_time_ms: base.meta().log_time_ms(),
            failover: match failover(base, lease_ms) {
                Failover::Run => "run".to_owned(),
                Failover::Paused { .. } => "paused".to_owned(),
            },
            stale,
            age_ms,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            level: base.meta().level(),
            paths: Some(paths::summary(base)),
            lost_history: super::lost_history::summary(base),
        }
    })
}
