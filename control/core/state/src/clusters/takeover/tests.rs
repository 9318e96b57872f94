use control_model::{
    feature::LEVEL,
    goal::Tier,
    host::ManagedBy,
    report::{NodeReport, Report},
};

use super::*;
use crate::{
    access::NodeRenewal,
    access::NodeSigning,
    base::KnowledgeBase,
    command::TakeOver,
    command::{Command, NodeData},
    fixture::{apply, facts, founded, name},
};

const AGENT: &str = "weft://test/agent/edge";

fn register(base: &mut KnowledgeBase, session: u64, term: u64) -> Outcome {
    let facts = Box::new(facts(Tier::Edge, 0));
    apply(
        base,
        2_000,
        Command::RegisterCluster {
            cluster: name("edge"),
            session,
            facts,
            term,
        },
    )
}

/// Cluster edge in session 7, whose workers b and c stand by, and d does not.
fn cluster() -> KnowledgeBase {
    let mut base = founded();
    apply(&mut base, 1_000, Command::RaiseLevel { level: LEVEL }).unwrap();
    register(&mut base, 7, 0).unwrap();
    let nodes = ["b", "c", "d"].map(|node| {
        let mut report = NodeReport {
            ready: true,
            ..NodeReport::default()
        };
        report.host.managed_by = Some(ManagedBy::Worker);
        report.host.is_standby = node != "d";
        (node.to_owned(), report)
    });
    let report = Box::new(Report {
        nodes: nodes.into(),
        instances: Vec::new(),
    });
    apply(
        &mut base,
        2_000,
        Command::Report {
            cluster: name("edge"),
            session: 7,
            report,
        },
    )
    .unwrap();
    base
}

fn take_over(base: &mut KnowledgeBase, node: &str, replaces: u64, term: u64) -> Outcome {
    let request = NodeRenewal {
        cluster: name("edge"),
        node: name(node),
        shown: "a".repeat(64),
        shown_issued_ms: 1_000,
        shown_ends_ms: 0,
    };
    let signing = NodeSigning {
        request,
        issued_ms: 5_000 + term,
    };
    apply(
        base,
        5_000,
        Command::TakeOver(Box::new(TakeOver {
            signing,
            replaces,
            term,
            port: 7001,
        })),
    )
}

fn revoke(base: &mut KnowledgeBase, holder: &str) {
    let command = Command::RevokeCertificate {
        holder: holder.to_owned(),
        certificate: None,
    };
    apply(base, 3_000, command).unwrap();
}

#[test]
fn of_two_candidates_one_wins_and_the_old_agent_gets_no_session() {
    let mut base = cluster();
    take_over(&mut base, "d", 7, 10).unwrap_err();
    take_over(&mut base, "b", 7, 11).unwrap();
    take_over(&mut base, "c", 7, 12).unwrap_err();
    assert_eq!(base.clusters()[&name("edge")].term(), 11);
    assert_eq!(base.access().revoked_until(AGENT), 5_010);
    register(&mut base, 8, 0).unwrap_err();
    register(&mut base, 11, 11).unwrap();
}

#[test]
fn no_revocation_is_bypassed() {
    for holder in [AGENT, "weft://test/node/edge/b"] {
        let mut base = cluster();
        revoke(&mut base, holder);
        take_over(&mut base, "b", 7, 11).unwrap_err();
    }
    let mut base = cluster();
    take_over(&mut base, "b", 7, 11).unwrap();
    revoke(&mut base, "weft://test/node/edge/b");
    assert!(base.access().revoked_until(AGENT) >= 5_011);
}

#[test]
fn the_node_of_a_running_successor_is_not_removed() {
    let mut base = cluster();
    take_over(&mut base, "b", 7, 11).unwrap();
    let path = control_model::host::NodePath {
        cluster: name("edge"),
        node: "b".into(),
    };
    let removal = Command::RemoveNode {
        node: path,
        data: NodeData::Abandon,
    };
    let refusal = apply(&mut base, 2_000, removal).unwrap_err().to_string();
    assert!(refusal.contains("its cluster's agent"), "{refusal}");
}

#[test]
fn a_rewind_keeps_ages_and_leaves_earlier_times() {
    const YEARS_MS: u64 = 5 * 365 * 86_400_000;
    let mut base = cluster();
    let token = |text| Command::CreateToken {
        name: name(text),
        hash: "a".repeat(64),
        access: "viewer".to_owned(),
        lasts_ms: 60_000,
    };
    apply(&mut base, YEARS_MS, token("late")).unwrap();
    apply(
        &mut base,
        YEARS_MS + 10_000,
        Command::Rewind { to_ms: 100_000 },
    )
    .unwrap();
    assert_eq!(base.meta().log_time_ms(), 100_000);
    assert_eq!(
        base.access().security().tokens[&name("late")].expires_ms,
        150_000
    );
    assert_eq!(base.clusters()[&name("edge")].reported_ms, 2_000);
}
