//! The dependency rule: allowed dependencies between workspace crates, and crates forbidden to the pure core.

use std::collections::{BTreeMap, BTreeSet};

use cargo_metadata::{DependencyKind, Metadata, MetadataCommand};

/// Any crate but the pure core may name it.
const ATOMIC_FILE: &str = "weft-atomic-file";
/// Each crate outside [`TESTS`] and the crates below it. It may name those, and all that they may name.
const LAYERS: &[(&str, &[&str])] = &[
    (ATOMIC_FILE, &[]),
    ("weft-rig", &[]),
    ("weft-testkit", &["netmanager-api", "weft-rig"]),
    ("xtask", &["weft-rig"]),
    ("ebpf-common", &[]),
    ("weft-identity", &[]),
    ("netmanager-table", &["ebpf-common"]),
    ("netmanager-api", &["netmanager-table", "weft-identity"]),
    ("weft-netlink", &[]),
    ("weft-netmanager-tunnel", &["ebpf-common"]),
    (
        "weft-netmanager",
        &["netmanager-api", "weft-netlink", "weft-netmanager-tunnel"],
    ),
    ("weft-cni", &["netmanager-api"]),
    ("control-model", &["netmanager-table"]),
    ("control-state", &["control-model"]),
    ("control-planner", &["control-state"]),
    ("control-raft", &["control-state"]),
    ("control-api", &["control-model", "netmanager-api"]),
    ("weft-console", &[]),
    ("weft-explain", &["control-api"]),
    ("weft-scavenger", &[]),
    ("weft-image", &["control-model", "weft-scavenger"]),
    ("weft-import", &["control-model"]),
    ("weft-relay", &["control-api"]),
    ("weft-lab", &["control-api"]),
    (
        "weft-lead",
        &[
            "control-planner",
            "control-raft",
            "weft-console",
            "weft-explain",
            "weft-import",
            "weft-relay",
            "weft-scavenger",
        ],
    ),
    ("weft-agent-driver", &["control-api"]),
    ("weft-volume", &[]),
    (
        "weft-agent-host",
        &[
            "weft-agent-driver",
            "weft-image",
            "weft-netlink",
            "weft-volume",
        ],
    ),
    (
        "weft-agent-kubernetes",
        &["weft-agent-driver", "weft-image"],
    ),
    ("weft-agent", &["weft-agent-host", "weft-agent-kubernetes"]),
    ("weft", &["weft-agent", "weft-lab", "weft-lead"]),
];
/// The crates under `tests/` that the product may name, as dev-dependencies.
const SUPPORT: [&str; 2] = ["weft-rig", "weft-testkit"];
/// The other crates under `tests/`. They may depend on anything; the product may not depend on them.
const TESTS: &[&str] = &[
    "weft-tests",
    "weft-fuzz",
    "weft-history",
    "bookinfo",
    "weft-sim",
    "weft-bench-placement",
    "weft-bench-volumes",
];
/// Crates that the pure core must not depend on, even transitively.
const IMPURE: &[&str] = &[
    "tokio",
    "kube",
    "openraft",
    "aya",
    "hyper",
    "tonic",
    "rand",
    "getrandom",
    ATOMIC_FILE,
];

/// For each crate, the crates it names for building itself (not for its tests).
type Graph = BTreeMap<String, BTreeSet<String>>;

/// Everything in `graph` that the rule forbids, one sentence each.
fn violations(graph: &Graph, members: &BTreeSet<String>) -> Vec<String> {
    let mut found = Vec::new();
    // The parts of weft-lead share its line. Cargo forbids cycles among them.
    let whole = |name: &str| match name.starts_with("weft-lead-") {
        true => "weft-lead".to_owned(),
        false => name.to_owned(),
    };
    for member in members {
        if TESTS.contains(&member.as_str()) {
            continue;
        }
        if !LAYERS.iter().any(|(name, _)| *name == whole(member)) {
            found.push(format!("{member} has no line in the rule"));
            continue;
        }
        for known in graph.get(member).into_iter().flatten() {
            let is_foreign = members.contains(known) && whole(known) != whole(member);
            if is_foreign && known != ATOMIC_FILE && !is_above(&whole(member), known) {
                found.push(format!("{member} must not depend on {known}"));
            }
        }
    }
    for outside in graph.get("ebpf-common").into_iter().flatten() {
        found.push(format!("ebpf-common must not depend on {outside}"));
    }
    if closure(graph, "control-raft").contains("axum") {
        found.push("control-raft must not reach axum".to_owned());
    }
    let reached = closure(graph, "control-planner");
    for impure in IMPURE.iter().filter(|name| reached.contains(**name)) {
        found.push(format!("the core must not reach {impure}"));
    }
    found
}

fn is_above(upper: &str, lower: &str) -> bool {
    let line = LAYERS.iter().filter(|(name, _)| *name == upper);
    let mut below = line.flat_map(|(_, below)| *below);
    below.any(|it| *it == lower || is_above(it, lower))
}

fn closure(graph: &Graph, root: &str) -> BTreeSet<String> {
    let mut reached = BTreeSet::new();
    let mut open = vec![root];
    while let Some(name) = open.pop() {
        for next in graph.get(name).into_iter().flatten() {
            if reached.insert(next.clone()) {
                open.push(next);
            }
        }
    }
    reached
}

/// The resolved graph: features and targets as this workspace builds them.
fn resolved(metadata: &Metadata) -> Graph {
    let names: BTreeMap<_, _> = metadata
        .packages
        .iter()
        .map(|package| (&package.id, package.name.to_string()))
        .collect();
    let mut graph = Graph::new();
    for node in &metadata
        .resolve
        .as_ref()
        .expect("metadata was asked with its graph")
        .nodes
    {
        let known = graph.entry(names[&node.id].clone()).or_default();
        for dependency in &node.deps {
            if dependency
                .dep_kinds
                .iter()
                .any(|kind| kind.kind == DependencyKind::Normal)
            {
                known.insert(names[&dependency.pkg].clone());
            }
        }
    }
    graph
}

pub(crate) fn workspace() -> (Metadata, BTreeSet<String>) {
    let metadata = MetadataCommand::new()
        .manifest_path(concat!(env!("CARGO_MANIFEST_DIR"), "/../../Cargo.toml"))
        .exec()
        .expect("cargo knows this workspace");
    let members = metadata
        .workspace_packages()
        .iter()
        .map(|package| package.name.to_string())
        .collect();
    (metadata, members)
}

#[test]
fn every_crate_knows_only_those_it_may() {
    let (metadata, members) = workspace();
    assert_eq!(
        violations(&resolved(&metadata), &members),
        Vec::<String>::new()
    );
}

#[test]
fn no_crate_of_the_product_names_a_crate_of_tests_for_any_purpose() {
    let (metadata, _) = workspace();
    let tests = metadata.workspace_root.join("tests");
    for package in metadata.workspace_packages() {
        if package.manifest_path.starts_with(&tests) || package.name == "xtask" {
            continue;
        }
        for dependency in &package.dependencies {
            let name = dependency.name.as_str();
            let ships = SUPPORT.contains(&name) && dependency.kind != DependencyKind::Development;
            assert!(
                !ships && !TESTS.contains(&name),
                "{} names {}",
                package.name,
                dependency.name
            );
        }
    }
}

#[test]
fn the_kernel_programs_know_only_their_own_crates() {
    let metadata = MetadataCommand::new()
        .manifest_path(concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../../ebpf/Cargo.toml"
        ))
        .no_deps()
        .exec()
        .unwrap();
    for package in metadata.workspace_packages() {
        let ours: Vec<_> = package
            .dependencies
            .iter()
            .filter(|dependency| dependency.path.is_some())
            .map(|dependency| dependency.name.as_str())
            .collect();
        assert!(
            ours.iter()
                .all(|name| ["ebpf-common", "weft-ebpf-locks"].contains(name)),
            "{} names {ours:?}",
            package.name
        );
    }
}

#[test]
fn one_crate_knows_openraft() {
    let (metadata, _) = workspace();
    let names = |package: &&cargo_metadata::Package| {
        let mut known = package.dependencies.iter();
        known.any(|it| it.name == "openraft")
    };
    let packages = metadata.workspace_packages();
    let packages = packages.iter().copied().filter(names);
    let packages: Vec<_> = packages.map(|it| it.name.as_str()).collect();
    assert_eq!(packages, ["control-raft"]);
}

#[test]
fn a_planted_violation_is_found() {
    let (metadata, members) = workspace();
    let planted = |from: &str, to: &str| {
        let mut graph = resolved(&metadata);
        graph.entry(from.into()).or_default().insert(to.into());
        violations(&graph, &members)
    };
    for (from, to) in [
        ("weft-lead", "weft-agent"),
        ("weft-cni", "control-model"),
        ("weft-identity", "netmanager-api"),
        ("control-raft", "control-planner"),
        ("weft-agent", "control-state"),
        ("weft-agent-host", "weft-agent-kubernetes"),
        ("weft", "xtask"),
        ("ebpf-common", "libc"),
    ] {
        assert_eq!(
            planted(from, to),
            [format!("{from} must not depend on {to}")]
        );
    }
    assert_eq!(
        planted("redb", "axum"),
        ["control-raft must not reach axum"]
    );
    for from in ["netmanager-table", "serde_json"] {
        assert_eq!(planted(from, "tokio"), ["the core must not reach tokio"]);
    }
}
