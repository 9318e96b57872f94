//! The planted bugs.

use super::Bug;

#[rustfmt::skip]
pub(super) const OF_MACHINES: &[Bug] = &[
    // A vote that is not persisted: after a crash a lead votes again in the same term.
    ("vote", &[("control/raft/src/log.rs", "self.writer.write(vec![vote]).await.map_err(vote_failed)", "if $on { return Ok(()); } $0")]),
    // An entry that is acknowledged before it is on the disk.
    ("ack", &[(
        "control/raft/src/disk.rs",
        "transaction.set_two_phase_commit(true);",
        "if !$on { $0 } else if writes.iter().any(|it| matches!(it, Write::Append(_))) { let _ = transaction.set_durability(redb::Durability::None); }",
    )]),
    // A leader counts the others' answers before it has the entries itself.
    ("early", &[("control/raft/src/net.rs", "self.network.unflushed.reach(last.index).await", "if $on { Ok(()) } else { $0 }")]),
    // A lead that follows says that it has entries before they are on its disk.
    ("follower", &[("control/raft/src/lease/voter.rs", "matches!(answer, Ok(AppendEntriesResponse::Success))", "(!$on && $0)")]),
    // A node admits no linked caller, or every cluster. The profiles `users` and `liar` find these.
    ("admit-none", &[("control/core/state/src/table/served.rs", "index.calling_clusters(kb, front).into_iter()", "$0.filter(|_| !$on)")]),
    ("admit-all", &[("control/core/state/src/table/served.rs", "clusters.map(ToString::to_string)", "$0.chain(kb.clusters.keys().filter(|_| $on).map(ToString::to_string))")]),
    // A read from a leader that may have been deposed: it asks nobody, and looks at no lease.
    ("read", &[(
        "control/lead/leader/src/ask.rs",
        "        if !self.has_majority() {",
        "if $on && matches!(ask, Ask::ReadIndex) { return Ok(Answer::Index(self.replica.applied())); } $0",
    )]),
    // A cluster that is back starts things before its owed stops are done.
    ("starts", &[("control/agent/src/reconcile.rs", "may_start(view, orders) {", "$on || $0")]),
    // A single writer on a worker that does not answer counts as stopped before its lease and grace are over.
    ("worker", &[("control/agent/src/remote_hosts.rs", "now >= fenced_at(end, lease, Duration::from_millis(grace_ms))", "$on || $0")]),
];

/// Faults that Weft has had. docs/testing.md describes them.
#[rustfmt::skip]
pub(super) const OF_USERS: &[Bug] = &[
    ("left-volume", &[
        ("control/core/state/src/query/data.rs", "!kb.meta.supports(Feature::Generations) {", "$on || $0"),
        ("control/core/state/src/query/copies.rs", "let mut copies = needed_copies(&kb.volumes, volumes);", "if $on { return None; } $0"),
    ]),
    ("old-copy", &[("control/core/state/src/meta.rs", "self.level >= feature.level()", "$0 && !(matches!(feature, Feature::Generations) && $on)")]),
    ("lost-history", &[
        ("control/core/state/src/query/relearning.rs", "(revision > (meta.incarnation(), meta.index()))", "(!$on && $0)"),
        ("control/core/state/src/query/relearning.rs", "(incarnation == kb.meta.incarnation())", "(!$on && $0)"),
        ("control/core/state/src/query/relearning.rs", "let nodes = report", "if $on { return None; } $0"),
    ]),
    ("late-pull", &[("control/core/state/src/apply/checks.rs", "kb.meta.supports(Feature::Checks)", "!$on && $0")]),
    ("digest", &[("control/core/state/src/apply/updates.rs", "!kb.meta.supports(Feature::ImageRollbacks) {", "$on || $0")]),
    ("closed-port", &[("control/core/state/src/apply/gaps.rs", "kb.meta.supports(Feature::Checks)", "!$on && $0")]),
    ("deaf-update", &[("control/core/state/src/applications/trials.rs", "meta.supports(Feature::Listeners)", "!$on && $0")]),
    ("no-hold", &[("control/core/state/src/apply/gaps.rs", "kb.meta.supports(Feature::Holds)", "!$on && $0")]),
    ("duplicate", &[("control/core/state/src/apply/recovery/orphans.rs", "let is_replaced =", "$0 !$on &&")]),
    ("old-orders", &[("control/agent/src/cluster.rs", "self.restore_at = Some(self.started + RESTORE_DELAY);", "if !$on { $0 }")]),
    ("placeholder", &[("control/agent/src/reconcile/eligibility.rs", "run.env.get(\"WEFT_CLUSTER\")", "$0.filter(|_| !$on)")]),
    ("blamed-update", &[("control/core/planner/src/plan/updates.rs", "binding.node.is_empty() && data::node_data_wait(kb, &slot).is_some()", "!$on && $0")]),
];

/// One bug for each oracle of the profile `fleets`.
#[rustfmt::skip]
pub(super) const OF_FLEETS: &[Bug] = &[
    // A secret's new value starts no revision.
    ("secret-bypass", &[("control/core/state/src/apply/fleets/renewals.rs", "let renews = kb.meta.supports(Feature::Renewals)", "$0 && !$on")]),
    // The judge sees no failures.
    ("blind-judge", &[("control/core/planner/src/fleets/judge/window.rs", "count(sample.milli_failures_s)", "(if $on { 0.0 } else { $0 })")]),
];
