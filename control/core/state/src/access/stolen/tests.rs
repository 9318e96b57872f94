use std::{collections::VecDeque, sync::Arc};

use control_model::{
    feature::LEVEL,
    goal::{self, Tier},
    host::{ManagedBy, NodePath},
    report::{NodeReport, Report},
};

use super::*;
use crate::{
    access::{Join, NodeRenewal, NodeSigning, Renewal},
    applications::{MoveCause, MoveRecord},
    backup,
    base::KnowledgeBase,
    command::{Command, NodeData, TakeOver},
    fixture::{SHOP, apply, facts, founded, name, slot},
    outcome::Outcome,
    query::exposure::{self, Exposure},
};

const AGENT: &str = "weft://test/agent/edge";
const BEFORE: u32 = Feature::StolenHosts.level() - 1;
const DAY_MS: u64 = 86_400_000;

fn node(name: &str) -> String {
    format!("weft://test/node/edge/{name}")
}

/// The next second, in which a command is applied and its certificate is issued.
fn next_ms(base: &KnowledgeBase) -> u64 {
    base.meta().log_time_ms() + 1_000
}

fn run(base: &mut KnowledgeBase, command: Command) -> Outcome {
    apply(base, next_ms(base), command)
}

/// A request about `node` with a certificate that is not revoked.
fn request(base: &KnowledgeBase, node: &str) -> NodeRenewal {
    NodeRenewal {
        cluster: name("edge"),
        node: name(node),
        shown: "a".repeat(64),
        shown_issued_ms: next_ms(base),
        shown_ends_ms: 0,
    }
}

fn signing(base: &KnowledgeBase, node: &str) -> NodeSigning {
    NodeSigning {
        request: request(base, node),
        issued_ms: next_ms(base),
    }
}

fn sign(base: &mut KnowledgeBase, node: &str) -> Outcome {
    run(base, Command::SignNode(Box::new(signing(base, node))))
}

fn join(base: &mut KnowledgeBase, node: &str) {
    let (cluster, hash) = (name("edge"), format!("{:064}", base.meta().index()));
    let invite = Command::InviteNode {
        cluster: cluster.clone(),
        hash: hash.clone(),
        lasts_ms: 60_000,
        sealed: None,
    };
    run(base, invite).unwrap();
    let join = Box::new(Join {
        cluster,
        request: hash.clone(),
        hash,
        chain: String::new(),
        issued_ms: next_ms(base),
    });
    let node = name(node);
    run(base, Command::JoinNode { node, join }).unwrap();
}

/// The agent reports its own node `first`, and workers that stand by.
fn report(base: &mut KnowledgeBase, workers: &[&str]) {
    let nodes = ["first"].iter().chain(workers).map(|node| {
        let mut report = NodeReport {
            ready: true,
            ..NodeReport::default()
        };
        if *node == "first" {
            report.host.managed_by = Some(ManagedBy::Agent);
            report.host.agent_port = Some(7001);
        } else {
            report.host.managed_by = Some(ManagedBy::Worker);
            report.host.is_standby = true;
        }
        ((*node).to_owned(), report)
    });
    let command = Command::Report {
        cluster: name("edge"),
        session: base.clusters()[&name("edge")].session,
        report: Box::new(Report {
            nodes: nodes.collect(),
            instances: Vec::new(),
        }),
    };
    run(base, command).unwrap();
}

fn take_over(base: &mut KnowledgeBase, node: &str) {
    report(base, &["b", "c", node]);
    let replaces = base.clusters()[&name("edge")].session;
    let command = TakeOver {
        signing: signing(base, node),
        replaces,
        term: replaces + 1,
        port: 7001,
    };
    run(base, Command::TakeOver(Box::new(command))).unwrap();
}

/// Cluster edge, whose agent has signed its node `first`, and whose workers b and c have joined by strings.
fn cluster(level: u32) -> KnowledgeBase {
    let mut base = founded();
    run(&mut base, Command::RaiseLevel { level }).unwrap();
    let register = Command::RegisterCluster {
        cluster: name("edge"),
        session: 7,
        facts: Box::new(facts(Tier::Edge, 0)),
        term: 0,
    };
    run(&mut base, register).unwrap();
    sign(&mut base, "first").unwrap();
    join(&mut base, "b");
    join(&mut base, "c");
    report(&mut base, &["b", "c"]);
    base
}

/// Revokes `holder`, and returns the last part of each identity that this has revoked.
fn revoke(base: &mut KnowledgeBase, holder: &str) -> Vec<String> {
    let (before, mut announced) = (
        base.clone(),
        base.access()
            .revoked_with(base.meta(), base.clusters(), holder),
    );
    let command = Command::RevokeCertificate {
        holder: holder.to_owned(),
        certificate: None,
    };
    run(base, command).unwrap();
    let mut revoked = BTreeSet::from_iter(base.access().security().holders.keys().cloned());
    revoked.retain(|it| base.access().revoked_until(it) != before.access().revoked_until(it));
    announced.insert(holder.to_owned());
    assert_eq!(revoked, announced);
    let is_covered = |it: &String| base.access().revoked_until(it) >= base.meta().log_time_ms();
    assert!(revoked.iter().all(is_covered));
    let last = |it: &String| it.rsplit('/').next().unwrap().to_owned();
    revoked.iter().map(last).collect()
}

#[track_caller]
fn assert_refused(outcome: Outcome, reason: &str) {
    let text = outcome.unwrap_err().to_string();
    assert!(text.contains(reason), "{text}");
}

#[test]
fn a_successor_gets_no_node_certificate_and_is_revoked_without_the_honest_hosts() {
    let mut base = cluster(LEVEL);
    assert_eq!(revoke(&mut base.clone(), &node("b")), ["b"]);
    take_over(&mut base, "b");
    for name in ["alias", "first", "c"] {
        assert_refused(sign(&mut base, name), "has taken over");
    }
    assert_eq!(revoke(&mut base, &node("b")), ["edge", "b"]);
}

#[test]
fn names_that_a_successor_got_before_the_upgrade_end_with_it_also_after_its_term() {
    let mut base = cluster(BEFORE);
    take_over(&mut base, "b");
    sign(&mut base, "x").unwrap();
    take_over(&mut base, "x");
    sign(&mut base, "y").unwrap();
    assert_eq!(revoke(&mut base.clone(), &node("b")), ["b"]);
    run(&mut base, Command::RaiseLevel { level: LEVEL }).unwrap();
    let revoked = revoke(&mut base.clone(), &node("b"));
    assert_eq!(revoked, ["edge", "b", "x", "y"]);
    take_over(&mut base, "c");
    assert_eq!(revoke(&mut base, &node("b")), ["b", "x", "y"]);
}

#[test]
fn the_first_host_is_revoked_with_its_other_names_and_its_agent_but_not_a_successor() {
    assert_eq!(revoke(&mut cluster(BEFORE), &node("first")), ["first"]);
    for (successor, want) in [
        (None, &["edge", "first", "x"][..]),
        (Some("x"), &["edge", "first", "x"][..]),
        (Some("c"), &["first", "x"][..]),
    ] {
        let mut base = cluster(LEVEL);
        sign(&mut base, "x").unwrap();
        if let Some(successor) = successor {
            take_over(&mut base, successor);
        }
        assert_eq!(revoke(&mut base, &node("first")), want, "{successor:?}");
        assert!(base.access().security().agent_nodes.is_empty());
    }
}

#[test]
fn an_agent_gets_no_certificate_under_the_name_of_another_host() {
    sign(&mut cluster(BEFORE), "b").unwrap();
    let mut base = cluster(LEVEL);
    // Its reports do not free the name.
    report(&mut base, &[]);
    assert_refused(sign(&mut base, "b"), "another host");
    assert_eq!(revoke(&mut base, AGENT), ["edge", "first"]);
    // A worker that joins as the agent keeps its name.
    sign(&mut base, "b").unwrap();

    let mut upgraded = cluster(BEFORE);
    run(&mut upgraded, Command::RaiseLevel { level: LEVEL }).unwrap();
    assert_refused(sign(&mut upgraded, "b"), "another host");
}

#[test]
fn removing_an_earlier_name_of_the_agent_s_host_leaves_the_agent() {
    let mut base = cluster(LEVEL);
    sign(&mut base, "old").unwrap();
    report(&mut base, &["old"]);
    let path = NodePath {
        cluster: name("edge"),
        node: "old".into(),
    };
    let remove = Command::RemoveNode {
        node: path,
        data: NodeData::Abandon,
    };
    run(&mut base, remove).unwrap();
    assert!(base.access().revoked_until(&node("old")) > 0);
    assert_eq!(base.access().revoked_until(AGENT), 0);
}

/// The agent, or else a node, renews on `day` with a certificate that ends on `ends_day`.
fn renew(base: &mut KnowledgeBase, node: Option<&str>, day: u64, ends_day: u64) -> Outcome {
    let request = NodeRenewal {
        shown_ends_ms: ends_day * DAY_MS,
        ..request(base, node.unwrap_or("none"))
    };
    let command = match node {
        Some(_) => Command::RenewNode(Box::new(request)),
        None => Command::Renew(Box::new(Renewal {
            cluster: request.cluster,
            shown: request.shown,
            shown_issued_ms: request.shown_issued_ms,
            shown_ends_ms: request.shown_ends_ms,
            ends_ms: (day + 30) * DAY_MS,
        })),
    };
    apply(base, day * DAY_MS, command)
}

#[test]
fn an_expired_certificate_renews_only_as_one_of_its_holder_s_last_two() {
    for holder in [None, Some("b")] {
        let mut base = cluster(LEVEL);
        renew(&mut base, holder, 20, 30).unwrap();
        // The answers are lost, also after the expiry.
        for day in [21, 22, 40] {
            renew(&mut base, holder, day, 30).unwrap();
        }
        renew(&mut base, holder, 60, 70).unwrap();
        assert_refused(renew(&mut base, holder, 61, 30), "a later one");
        // A certificate that has not expired is valid anyway.
        renew(&mut base.clone(), holder, 61, 65).unwrap();
        for ends_day in [70, 90] {
            renew(&mut base.clone(), holder, 300, ends_day).unwrap();
        }
    }
}

#[test]
fn a_host_from_before_the_upgrade_renews_after_a_long_outage() {
    for holder in [None, Some("b")] {
        let mut base = cluster(BEFORE);
        renew(&mut base, holder, 40, 50).unwrap();
        renew(&mut base, holder, 41, 30).unwrap();
        let text = serde_json::to_string(base.access().security()).unwrap();
        assert!(!text.contains("renewals"), "{text}");
        run(&mut base, Command::RaiseLevel { level: LEVEL }).unwrap();
        renew(&mut base, holder, 300, 70).unwrap();
    }
}

#[test]
fn a_renewal_under_a_clock_that_was_ahead_locks_nobody_out_after_the_rewind() {
    let mut base = cluster(LEVEL);
    renew(&mut base, Some("b"), 2_020, 2_030).unwrap();
    let to_ms = 20 * DAY_MS;
    run(&mut base, Command::Rewind { to_ms }).unwrap();
    renew(&mut base, Some("b"), 100, 50).unwrap();
}

fn restore(base: &mut KnowledgeBase, text: &str) {
    run(base, Command::RestoreText(text.to_owned())).unwrap();
}

#[test]
fn new_leads_learn_from_a_backup_what_a_host_obtained_and_what_is_superseded() {
    let mut old = cluster(LEVEL);
    renew(&mut old, Some("b"), 40, 50).unwrap();
    let text = backup::write(&old).unwrap();
    let mut base = founded();
    restore(&mut base, &text);
    assert!(base.access().security().renewals.is_empty());
    run(&mut base, Command::RaiseLevel { level: LEVEL }).unwrap();
    restore(&mut base, &text);
    assert_refused(renew(&mut base, Some("b"), 41, 30), "a later one");
    assert_eq!(revoke(&mut base, &node("first")), ["edge", "first"]);
}

#[test]
fn a_restore_neither_undoes_a_renewal_nor_gives_a_host_s_name_back_to_the_agent() {
    let mut base = cluster(LEVEL);
    sign(&mut base, "d").unwrap();
    renew(&mut base, Some("b"), 20, 30).unwrap();
    let text = backup::write(&base).unwrap();
    join(&mut base, "d");
    renew(&mut base, Some("b"), 40, 50).unwrap();
    restore(&mut base, &text);
    assert_refused(renew(&mut base, Some("b"), 41, 30), "a later one");
    assert_eq!(revoke(&mut base, AGENT), ["edge", "first"]);
}

#[test]
fn the_secrets_of_a_service_that_has_left_the_cluster_count_as_exposed() {
    let mut base = cluster(LEVEL);
    let fields = "secrets: [{ name: token, env: TOKEN }]
      volumes: [{ name: data, mountPath: /data }]
      backup: { every: 6h, repository: 's3:https://s3.example.com/b', secret: restic }
      writers: one";
    let other = "command: [stock]\n      secrets: [{ name: other, env: OTHER }]";
    let text = SHOP
        .replace("writers: one", fields)
        .replace("command: [stock]", other);
    let application = goal::parse(&text).unwrap().remove(0);
    run(&mut base, Command::Apply(application.into())).unwrap();
    assert!(exposure::exposed_secrets(&base, &name("edge"), None).is_empty());
    let record = MoveRecord {
        at_ms: 0,
        slot: slot("default/shop/store#0"),
        from: name("edge"),
        to: Some(name("fog")),
        cause: MoveCause::Goal,
        gain: None,
        failure: None,
    };
    let application = record.slot.service.app();
    let moves = Arc::new(VecDeque::from([record]));
    base.raw().history.insert(application, moves);
    let want = ["restic", "token"].map(|it| ((name("default"), name(it)), Exposure::Possible));
    assert_eq!(
        exposure::exposed_secrets(&base, &name("edge"), None),
        want.into()
    );
}
