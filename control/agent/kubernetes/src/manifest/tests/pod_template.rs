//! `podTemplate`, claims, and the users of images.

use control_model::goal::runtime::PodTemplate;

use super::*;

fn patched(mut run: Run, patch: Value) -> Result<Value, String> {
    run.runtime.pod_template = Some(PodTemplate(patch.to_string()));
    of(&run).map(|it| Arc::unwrap_or_clone(it.template))
}

#[test]
fn a_template_merges_lists_by_their_keys_and_keeps_our_container_first() {
    let mount = |name: &str| json!([{ "name": name, "mountPath": "/in" }]);
    let level =
        json!({ "name": "LEVEL", "valueFrom": { "fieldRef": { "fieldPath": "spec.nodeName" } } });
    let patch = json!({ "metadata": { "labels": { "team": "a" } }, "spec": {
        "serviceAccountName": "reader",
        "initContainers": [{ "name": "setup", "image": "b", "volumeMounts": mount("data") }],
        "containers": [
            { "name": "agent", "image": "b" },
            {
                "name": "front", "env": [level], "readinessProbe": { "grpc": { "port": 1 } },
                "ports": [{ "containerPort": 8080, "protocol": "UDP" }, { "containerPort": 8080, "name": "web" }],
            },
        ],
    }});
    let template = patched(with_claim(), patch).unwrap();
    let (labels, spec) = (&template["metadata"]["labels"], &template["spec"]);
    assert!(labels["team"] == "a" && labels[NAME] == "front");
    assert_eq!(spec["serviceAccountName"], "reader");
    assert_eq!(spec["initContainers"][0]["volumeMounts"], mount("claim-0"));
    assert_eq!(spec["containers"][1]["name"], "agent");
    let own = &spec["containers"][0];
    assert_eq!(own["image"], "localhost/front:1");
    assert_eq!(own["env"][0], level);
    assert_eq!(own["env"][1]["name"], "WEFT_EPOCH");
    assert_eq!(
        own["readinessProbe"],
        json!({ "grpc": { "port": 1 }, "periodSeconds": 1 })
    );
    assert!(own["ports"][0]["name"] == "web" && own["ports"][1]["protocol"] == "UDP");
}

#[test]
fn a_templates_affinity_adds_to_the_goals() {
    const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
    let mut run = run();
    run.spread = Some(NodeSpread::default());
    run.runtime.arch = ["arm64".to_owned()].into();
    let term = |key: &str| json!({ "matchExpressions": [{ "key": key, "operator": "Exists" }] });
    let patch = json!({ "spec": { "affinity": {
        "nodeAffinity": { REQUIRED: { "nodeSelectorTerms": [term("a"), term("b")] } },
        "podAntiAffinity": { REQUIRED: [{ "topologyKey": "zone" }] },
    }}});
    let affinity = &patched(run.clone(), patch).unwrap()["spec"]["affinity"];
    for (at, key) in ["a", "b"].into_iter().enumerate() {
        let all = &affinity["nodeAffinity"][REQUIRED]["nodeSelectorTerms"][at]["matchExpressions"];
        assert!(all[0]["key"] == "kubernetes.io/arch" && all[1]["key"] == key);
    }
    let rules = &affinity["podAntiAffinity"][REQUIRED];
    assert!(rules[0]["labelSelector"].is_object() && rules[1]["topologyKey"] == "zone");
    let wrong = patched(run, json!({ "spec": { "affinity": [] } })).unwrap_err();
    assert!(wrong.starts_with("podTemplate.spec.affinity:"), "{wrong}");
}

#[test]
fn a_volume_without_size_or_class_is_left_to_hosts() {
    let mut run = with_claim();
    run.runtime.volumes[0].size = None;
    let refusal = of(&run).unwrap_err();
    assert!(refusal.starts_with("volumes.data.size:"), "{refusal}");
    run.runtime.volumes[0].storage_class = Some("fast".to_owned());
    assert_eq!(of(&run).unwrap().slot().unwrap().claims[0].storage(), "1Gi");
}

#[test]
fn each_slot_mounts_its_own_claim_and_spreads_from_the_others() {
    let [first, second] = ["0", "1"].map(|instance| {
        let mut run = with_claim();
        run.spread = Some(NodeSpread::default());
        run.env
            .insert("WEFT_INSTANCE".to_owned(), instance.to_owned());
        let manifest = of(&run).unwrap();
        manifest.slot_workload(&service(), manifest.slot().unwrap(), 1)
    });
    assert_eq!(second["metadata"]["name"], "web-front-1");
    assert_ne!(first["spec"]["selector"], second["spec"]["selector"]);
    let [first, second] = [&first, &second].map(|it| &it["spec"]["template"]);
    assert_eq!(second["metadata"]["annotations"][INSTANCE], "1@7");
    assert_eq!(
        second["spec"]["volumes"][0]["persistentVolumeClaim"]["claimName"],
        "web.front.1.data"
    );
    assert_eq!(second["spec"]["securityContext"]["fsGroup"], 65_534);
    assert_eq!(first["spec"]["affinity"], second["spec"]["affinity"]);
}

#[test]
fn an_images_own_user_reads_private_files_and_root_keeps_their_mode() {
    use Profile::{NamedUser, NonRoot, Standard};
    let mut run = run();
    let of = |run: &Run, profile| Manifest::of(&service(), run, &Attach::Chained, profile).unwrap();
    assert_eq!(of(&run, NonRoot), of(&run, Standard));
    run.runtime.files = vec![ConfigFile {
        path: "/etc/key".to_owned(),
        content: "x".to_owned(),
        mode: 0o400,
    }];
    for (profile, mode, demand) in [
        (NonRoot, 0o440, Some(true)),
        (NamedUser, 0o440, None),
        (Standard, 0o400, None),
    ] {
        let spec = &of(&run, profile).template["spec"];
        let context = &spec["containers"][0]["securityContext"];
        assert_eq!(spec["volumes"][0]["secret"]["items"][0]["mode"], mode);
        assert_eq!(context["runAsNonRoot"].as_bool(), demand, "{profile:?}");
    }
    run.runtime.user = Some("1000".to_owned());
    assert_eq!(of(&run, NonRoot), of(&run, Standard));
}
