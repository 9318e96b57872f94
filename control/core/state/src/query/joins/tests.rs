use control_model::{
    facts::stated::StatedFacts,
    feature::LEVEL,
    goal::{Tier, parse},
};

use super::*;
use crate::{
    access::{InviteMany, Join},
    backup,
    clusters::Statement,
    command::Command,
    fixture::{apply, facts, mesh, name},
    meta::Mesh,
    outcome::{Applied, Outcome},
};

const HOUR: u64 = 3_600_000;
/// The secrets of the reusable string and of single-use ones.
const MANY: usize = 1;
const ONE: usize = 2;

fn hash(number: usize) -> String {
    format!("{number:064x}")
}

fn run(kb: &mut KnowledgeBase, command: Command) -> Outcome {
    apply(kb, 1_000, command)
}

#[track_caller]
fn assert_refused(outcome: Outcome, reason: &str) {
    let why = outcome.unwrap_err().to_string();
    assert!(why.contains(reason), "{why}");
}

fn stated() -> StatedFacts {
    StatedFacts {
        region: Some("AT".to_owned()),
        labels: Some([("kind".to_owned(), "shop".to_owned())].into()),
        ..StatedFacts::default()
    }
}

fn join_string(uses: u32) -> InviteMany {
    InviteMany {
        name: name("shops"),
        hash: hash(MANY),
        lasts_ms: HOUR,
        uses,
        facts: stated(),
    }
}

fn create(kb: &mut KnowledgeBase, string: InviteMany) -> Outcome {
    run(kb, Command::InviteMany(Box::new(string)))
}

fn mesh_at(level: u32, prefix4: &str) -> KnowledgeBase {
    let (mut kb, prefix4) = (KnowledgeBase::default(), prefix4.parse().ok());
    run(&mut kb, Command::InitMesh(Mesh { prefix4, ..mesh() })).unwrap();
    run(&mut kb, Command::RaiseLevel { level }).unwrap();
    kb
}

fn with_string(uses: u32) -> KnowledgeBase {
    let mut kb = mesh_at(LEVEL, "10.16.0.0/12");
    create(&mut kb, join_string(uses)).unwrap();
    kb
}

fn request(cluster: &str, secret: usize, key: usize) -> Box<Join> {
    Box::new(Join {
        cluster: name(cluster),
        hash: hash(secret),
        request: hash(key),
        chain: format!("chain {key}"),
        issued_ms: 5_000,
    })
}

fn join(kb: &mut KnowledgeBase, cluster: &str, key: usize) -> Outcome {
    let (string, join) = (name("shops"), request(cluster, MANY, key));
    run(kb, Command::JoinAsNew { string, join })
}

fn invite(kb: &mut KnowledgeBase, cluster: &str) -> Outcome {
    let command = Command::Invite {
        cluster: name(cluster),
        hash: hash(ONE),
        lasts_ms: HOUR / 2,
        sealed: None,
    };
    run(kb, command)
}

fn register(kb: &mut KnowledgeBase, cluster: &str) -> Outcome {
    let mut facts = Box::new(facts(Tier::Cloud, 0));
    facts.labels.insert("kind".to_owned(), "vault".to_owned());
    let command = Command::RegisterCluster {
        cluster: name(cluster),
        session: 1,
        facts,
        term: 0,
    };
    run(kb, command)
}

fn lose(kb: &mut KnowledgeBase, cluster: &str) {
    let (cluster, session) = (name(cluster), 1);
    run(kb, Command::Lost { cluster, session }).unwrap();
}

fn forget(kb: &mut KnowledgeBase, cluster: &str) {
    lose(kb, cluster);
    let (cluster, abandon) = (name(cluster), false);
    run(kb, Command::ForgetCluster { cluster, abandon }).unwrap();
}

fn revoke_agent(kb: &mut KnowledgeBase, cluster: &str, certificate: Option<String>) {
    let holder = kb.meta.agent(&name(cluster));
    run(
        kb,
        Command::RevokeCertificate {
            holder,
            certificate,
        },
    )
    .unwrap();
}

#[test]
fn a_string_admits_its_count_and_a_repeat_takes_no_use() {
    let mut kb = with_string(2);
    assert_eq!(join(&mut kb, "a", 1), Ok(Applied::Changed));
    assert_eq!(join(&mut kb, "a", 1), Ok(Applied::Unchanged));
    assert_refused(join(&mut kb, "renamed", 1), "pass --cluster a");
    assert_refused(join(&mut kb, "a", 2), "the name is taken");
    assert_eq!(join(&mut kb, "b", 2), Ok(Applied::Changed));
    assert_refused(join(&mut kb, "c", 3), "shops is used up, by 2");
    apply(&mut kb, 2 * HOUR, Command::Tick).unwrap();
    assert_eq!(join(&mut kb, "b", 2), Ok(Applied::Unchanged));
    assert_refused(join(&mut kb, "c", 3), "shops has expired");
}

#[test]
fn the_stated_facts_hold_from_the_first_registration() {
    let mut kb = with_string(1);
    join(&mut kb, "a", 1).unwrap();
    register(&mut kb, "a").unwrap();
    let facts = &kb.clusters[&name("a")].facts;
    assert_eq!((&*facts.region, &*facts.labels["kind"]), ("AT", "shop"));
    assert!(kb.access.security().invitations.is_empty());
}

#[test]
fn a_host_takes_no_name_that_means_something_already() {
    let mut kb = with_string(9);
    for cluster in ["ready", "lost", "stated"] {
        register(&mut kb, cluster).unwrap();
    }
    lose(&mut kb, "lost");
    let statement = Statement {
        cluster: name("stated"),
        set: stated(),
        unset: [].into(),
        labels: [].into(),
    };
    run(&mut kb, Command::StateFacts(Box::new(statement))).unwrap();
    forget(&mut kb, "stated");
    invite(&mut kb, "invited").unwrap();
    revoke_agent(&mut kb, "left", None);
    revoke_agent(&mut kb, "by-file", Some(hash(9)));
    let goal = "
apiVersion: weft.dev/v1alpha1
kind: MeshApplication
metadata: { name: shop }
spec:
  services:
    - name: till
      command: [till]
      constraints: { cluster: pinned }
      ports: [{ name: http, port: 80, publish: { port: 8080, clusters: [gateway] } }]
";
    run(
        &mut kb,
        Command::Apply(parse(goal).unwrap().remove(0).into()),
    )
    .unwrap();
    for taken in "ready lost stated invited left by-file pinned gateway".split(' ') {
        assert_refused(join(&mut kb, taken, 1), "pass another with --cluster");
    }
    assert!(
        kb.access.security().reusable[&name("shops")]
            .clusters
            .is_empty()
    );
    kb.recover("a");
    assert_refused(join(&mut kb, "free", 1), "relearning");
}

#[test]
fn a_revoked_string_keeps_its_clusters_and_a_revoked_agent_stays_out() {
    let mut kb = with_string(9);
    join(&mut kb, "stolen", 1).unwrap();
    revoke_agent(&mut kb, "stolen", None);
    assert_refused(join(&mut kb, "stolen", 1), "the name is taken");
    join(&mut kb, "a", 2).unwrap();
    let before = kb.access.security().holders.clone();
    run(
        &mut kb,
        Command::RevokeJoinString {
            name: name("shops"),
        },
    )
    .unwrap();
    assert_refused(join(&mut kb, "b", 3), "was withdrawn");
    assert_eq!(join(&mut kb, "a", 2), Ok(Applied::Unchanged));
    assert_eq!(kb.access.security().holders, before);
    assert_eq!(kb.clusters.stated()[&name("a")], stated());
}

#[test]
fn a_reusable_string_admits_no_node() {
    let mut kb = with_string(1);
    register(&mut kb, "a").unwrap();
    let (node, join) = (name("n2"), request("a", MANY, 1));
    assert_refused(run(&mut kb, Command::JoinNode { node, join }), "unknown");
}

#[test]
fn a_restore_gives_no_use_back_and_a_backup_has_no_string() {
    let mut kb = with_string(1);
    let early = backup::write(&kb).unwrap();
    join(&mut kb, "a", 1).unwrap();
    register(&mut kb, "a").unwrap();
    let late = backup::write(&kb).unwrap();
    run(&mut kb, Command::RestoreText(early)).unwrap();
    assert_refused(join(&mut kb, "b", 2), "used up");
    assert_eq!(kb.clusters.stated()[&name("a")], stated());

    let mut new = mesh_at(LEVEL, "10.16.0.0/12");
    run(&mut new, Command::RestoreText(late)).unwrap();
    assert!(new.access.security().reusable.is_empty());
    assert_eq!(new.clusters.stated()[&name("a")], stated());
}

#[test]
fn a_bad_string_is_refused_with_its_field() {
    let mut kb = with_string(1);
    assert_eq!(create(&mut kb, join_string(1)), Ok(Applied::Unchanged));
    assert_refused(create(&mut kb, join_string(0)), "uses: 0 is out of range");
    let most = crate::clusters::MAX_CLUSTERS as u32;
    assert_refused(
        create(&mut kb, join_string(most + 1)),
        &format!("use 1 to {most}"),
    );
    let (mut twin, mut other, mut bad) = (join_string(1), join_string(1), join_string(1));
    (twin.name, other.hash, bad.facts.region) = (name("twin"), hash(7), Some(String::new()));
    assert_refused(
        create(&mut kb, twin),
        "hash: join string shops has that secret",
    );
    assert_refused(create(&mut kb, bad), "region: is empty");
    assert_refused(create(&mut kb, other.clone()), "shops --revoke");
    apply(&mut kb, 2 * HOUR, Command::Tick).unwrap();
    assert_eq!(create(&mut kb, other), Ok(Applied::Changed));
}

/// Adds copies of a cluster, which is quicker than registering them.
fn fill(kb: &mut KnowledgeBase, count: usize) {
    register(kb, "old").unwrap();
    let (clusters, ..) = kb.clusters.raw();
    let old = clusters[&name("old")].clone();
    clusters.extend((1..count).map(|it| (name(&format!("old{it}")), old.clone())));
}

#[test]
fn a_full_mesh_refuses_new_clusters_and_no_member() {
    const FULL: &str = "a mesh holds at most 10100 clusters";
    let mut kb = with_string(9);
    fill(&mut kb, crate::clusters::MAX_CLUSTERS - 2);
    invite(&mut kb, "invited").unwrap();
    join(&mut kb, "a", 1).unwrap();
    assert_refused(join(&mut kb, "b", 2), "has 10098 and 2 invited");
    assert_refused(invite(&mut kb, "b"), FULL);
    assert_refused(register(&mut kb, "by-hand"), FULL);
    assert_eq!(join(&mut kb, "a", 1), Ok(Applied::Unchanged));
    run(&mut kb, Command::Join(request("invited", ONE, 3))).unwrap();
    for member in ["a", "invited", "old"] {
        register(&mut kb, member).unwrap();
    }
    lose(&mut kb, "old");
    invite(&mut kb, "old").unwrap();
    run(&mut kb, Command::Join(request("old", ONE, 4))).unwrap();

    forget(&mut kb, "invited");
    invite(&mut kb, "late").unwrap();
    assert_refused(join(&mut kb, "b", 2), FULL);
    apply(&mut kb, HOUR / 2 + 1_000, Command::Tick).unwrap();
    join(&mut kb, "b", 2).unwrap();
}

#[test]
fn a_join_needs_an_ipv4_block_from_the_level_that_says_so() {
    const FULL: &str = "10.16.0.0/16 has no block left for another node: it has 1023";
    let mut kb = mesh_at(Feature::JoinLimits.level() - 1, "10.16.0.0/16");
    register(&mut kb, "old").unwrap();
    for _ in 0..1_021 {
        kb.numbers.blocks4.take(1_024, "blocks").unwrap();
    }
    let mut before = kb.clone();
    for cluster in ["a", "b"] {
        invite(&mut before, cluster).unwrap();
    }

    run(&mut kb, Command::RaiseLevel { level: LEVEL }).unwrap();
    create(&mut kb, join_string(9)).unwrap();
    join(&mut kb, "a", 1).unwrap();
    assert_refused(join(&mut kb, "b", 2), FULL);
    assert_refused(invite(&mut kb, "b"), FULL);
    let command = Command::InviteNode {
        cluster: name("old"),
        hash: hash(ONE),
        lasts_ms: HOUR,
        sealed: None,
    };
    run(&mut kb, command).unwrap();
    let (node, join) = (name("n2"), request("old", ONE, 3));
    assert_refused(run(&mut kb, Command::JoinNode { node, join }), FULL);
    register(&mut kb, "a").unwrap();

    let mut without_ipv4 = mesh_at(LEVEL, "");
    invite(&mut without_ipv4, "a").unwrap();
}
