//! Every field of a goal file and every changing route is drawn by some seed, or excused here.

use std::{collections::BTreeSet, sync::LazyLock};

use serde_json::Value;

use super::{command::Command, generate, reads::OPENAPI, rollouts};

const SCHEMA: &str = include_str!("../../../../../docs/goal-file.schema.json");

/// The fields that are not drawn, with all below them.
#[rustfmt::skip]
const EXCUSED_FIELDS: &[(&[&str], &str)] = &[
    (&["autoscale.cpu", "autoscale.responseTime", "ports.follow", "closeConnectionsOnUnready"], "no node measures load or carries packets here"),
    (&["ports.publish.hostIP", "ports.publish.local", "ports.publish.sourceRanges"], "they only change a node's firewall rules"),
    (&["constraints.gpu", "constraints.location", "requests.gpu", "requests.ephemeralStorage", "devices"], "no host has devices, a disk's size or coordinates"),
    (&["env.name", "env.value", "imagePullSecrets.name"], "they are other spellings of drawn fields"),
    (&["liveness.exec", "liveness.grpc", "liveness.httpGet", "readiness.exec", "readiness.grpc", "readiness.httpGet", "imageHealthcheck"], "the modelled processes answer every kind of probe alike"),
    (&["securityContext.allowPrivilegeEscalation", "securityContext.capabilities", "securityContext.supplementalGroups", "securityContext.sysctls", "hostNetwork"], "they need a container runtime"),
    (&["volumes.create", "volumes.hostPath", "volumes.subPath", "volumes.readOnly", "keepImageVolumes"], "they need mounts or an image's files"),
    (&["volumes.upload"], "the leads' store of uploads is not simulated"),
    (&["podTemplate", "volumes.storageClassName", "volumes.shared"], "there is no Kubernetes, and no storage that hosts share"),
    (&["init", "tty", "stdin", "postStart", "preStop", "unsetEnv", "keepWritableLayer", "readOnlyFiles", "secrets.mode"], "only a real container shows them"),
    (&["volumes.emptyDir.medium", "volumes.emptyDir.sizeLimit", "volumes.emptyDir.mode", "volumes.emptyDir.uid", "volumes.emptyDir.gid"], "they only change a mount"),
    (&["mayComplete", "maxRestarts"], "the oracles take a service with ports for one that must answer"),
    (&["externalName", "addresses"], "there is no network outside the mesh"),
    (&["failOpen"], "the oracles take a call to an unready instance for a fault"),
    (&["spec.project"], "the oracles take a second run of a job for a fault"),
    (&["spec.grants.services", "spec.partition", "vips", "networks"], "the oracles call every service from every host, by its name in the table"),
];

#[rustfmt::skip]
const EXCUSED_ROUTES: &[(&[&str], &str)] = &[
    (&["DELETE /v1/lost-history"], "it only ends a finding"),
    (&["POST /v1/grants/{namespace}/{grant}", "DELETE /v1/grants/{namespace}/{grant}"], "only an admin applies goals here"),
    (&["POST /v1/secrets/{namespace}/{name}/generate"], "the oracles know a value only if a user has typed it"),
    (&["POST /v1/plan"], "the oracle `plan` calls it whenever the mesh settles"),
    (&["POST /v1/leads", "DELETE /v1/leads/{name}", "POST /v1/leads/{name}/drain"], "the profile `rot` changes the group, below the API"),
    (&[
        "POST /v1/clusters/{name}/invitation", "DELETE /v1/clusters/{name}/invitation", "POST /v1/clusters/{name}/node-invitations",
        "DELETE /v1/clusters/{name}/node-invitations", "POST /v1/clusters/{name}/leave", "POST /v1/revocations", "POST /v1/tokens",
        "DELETE /v1/tokens/{name}", "POST /v1/join-strings/{name}", "DELETE /v1/join-strings/{name}",
    ], "hosts and users have their credentials from the start"),
    (&["POST /v1/exec/{namespace}/{application}/{service}/{instance}", "POST /v1/port-forward/{namespace}/{application}/{service}/{port}", "POST /v1/convert"], "they change nothing in the mesh"),
    (&["POST /v1/uploads/{namespace}/{digest}"], "the leads' store of uploads is not simulated"),
];

fn commands() -> impl Iterator<Item = Command> {
    static STEPS: LazyLock<Vec<String>> = LazyLock::new(|| {
        let stories = (0..1_000)
            .map(generate::story)
            .chain((0..100).map(rollouts::generate::story));
        stories.flat_map(|it| it.steps).collect()
    });
    STEPS.iter().filter_map(|it| Command::parse(it))
}

fn schema_paths(schema: &Value, node: &Value, path: &str, paths: &mut BTreeSet<String>) {
    let referred = node["$ref"]
        .as_str()
        .and_then(|it| schema.pointer(&it[1..]));
    let variants = ["anyOf", "oneOf", "allOf"]
        .into_iter()
        .filter_map(|it| node[it].as_array())
        .flatten();
    for inner in referred
        .into_iter()
        .chain(variants)
        .chain(node.get("items"))
    {
        schema_paths(schema, inner, path, paths);
    }
    for (name, inner) in node["properties"].as_object().into_iter().flatten() {
        let path = format!("{path}.{name}");
        schema_paths(schema, inner, &path, paths);
        paths.insert(path);
    }
}

fn value_paths(value: &Value, path: &str, paths: &mut BTreeSet<String>) {
    for item in value.as_array().into_iter().flatten() {
        value_paths(item, path, paths);
    }
    for (name, inner) in value.as_object().into_iter().flatten() {
        let path = format!("{path}.{name}");
        value_paths(inner, &path, paths);
        paths.insert(path);
    }
}

/// Asserts that each item is drawn or excused, and that each excuse is needed.
fn assert_covered(all: &BTreeSet<String>, drawn: &BTreeSet<String>, excuses: &[(&[&str], &str)]) {
    let excused = Vec::from_iter(excuses.iter().flat_map(|it| it.0));
    let covers = |excuse: &str, item: &str| {
        item.strip_prefix(excuse)
            .is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
    };
    let open = Vec::from_iter(
        all.difference(drawn)
            .filter(|item| !excused.iter().any(|it| covers(it, item))),
    );
    assert!(
        open.is_empty(),
        "draw these, or excuse them with a reason: {open:?}"
    );
    let stale = Vec::from_iter(
        excused
            .iter()
            .filter(|it| !all.contains(***it) || drawn.contains(***it)),
    );
    assert!(stale.is_empty(), "these need no excuse: {stale:?}");
}

#[test]
fn every_field_of_a_goal_is_drawn_or_excused() {
    let schema: Value = serde_json::from_str(SCHEMA).unwrap();
    let (mut all, mut drawn) = Default::default();
    schema_paths(&schema, &schema, "", &mut all);
    for command in commands().filter(|it| it.verb == "apply") {
        value_paths(
            &serde_json::from_str(&command.body).unwrap(),
            "",
            &mut drawn,
        );
    }
    let short = |paths: BTreeSet<String>| {
        paths
            .iter()
            .map(|it| {
                it.trim_start_matches(".spec.services.")
                    .trim_start_matches('.')
                    .to_owned()
            })
            .collect()
    };
    assert_covered(&short(all), &short(drawn), EXCUSED_FIELDS);
}

#[test]
fn every_changing_route_is_drawn_or_excused() {
    let document: Value = serde_json::from_str(OPENAPI).unwrap();
    let mut all = BTreeSet::new();
    for (path, operations) in document["paths"].as_object().unwrap() {
        let methods = operations
            .as_object()
            .unwrap()
            .keys()
            .filter(|it| *it != "get");
        all.extend(methods.map(|it| format!("{} {path}", it.to_uppercase())));
    }
    let requests = BTreeSet::from_iter(
        commands().map(|it| format!("{} {}", it.method, it.path.split('?').next().unwrap())),
    );
    let fits = |route: &str, request: &str| {
        route.split('/').count() == request.split('/').count()
            && route
                .split('/')
                .zip(request.split('/'))
                .all(|(part, own)| part == own || part.starts_with('{'))
    };
    let drawn = all
        .iter()
        .filter(|route| requests.iter().any(|it| fits(route, it)));
    assert_covered(&all, &drawn.cloned().collect(), EXCUSED_ROUTES);
}
