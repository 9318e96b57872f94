use control_model::{
    assignment::HostLine,
    goal::{Port, Requests},
};

use super::*;

mod pod_template;
mod validity;

pub(crate) fn run() -> Run {
    let mut env = BTreeMap::from([
        ("LEVEL", "$(x)"),
        ("WEFT_EPOCH", "7"),
        ("WEFT_INSTANCE", "0"),
    ]);
    env.insert("WEFT_SERVICE", "shop/web/front");
    Run {
        image: Some("localhost/front:1".to_owned()),
        env: env
            .into_iter()
            .map(|(key, value)| (key.to_owned(), value.to_owned()))
            .collect(),
        hosts: vec![HostLine {
            address: "10.24.0.7".parse().unwrap(),
            names: vec!["back".to_owned()],
        }],
        requests: Requests {
            cpu: Cpu::milli(100),
            memory: Bytes::new(64 << 20),
            ..Requests::default()
        },
        ports: vec![Port {
            name: "http".parse().unwrap(),
            protocol: Protocol::Tcp,
            port: 80,
            target_port: 8080,
            follow: false,
        }],
        writers: Writers::Many,
        ..Run::default()
    }
}

/// Instance 0 in epoch 7, with a volume of its own.
pub(crate) fn with_claim() -> Run {
    let mut run = run();
    let volume = json!({ "name": "data", "mount_path": "/data" });
    run.runtime.volumes = vec![serde_json::from_value(volume).unwrap()];
    run.runtime.volumes[0].size = Some(Bytes::new(1 << 30));
    run
}

fn service() -> ServiceName {
    "shop/web/front".parse().unwrap()
}

fn of(run: &Run) -> Result<Manifest, String> {
    Manifest::of(&service(), run, &Attach::Chained, Profile::Standard)
}

#[test]
fn a_deployment_reads_as_if_a_person_had_written_it() {
    let manifest = of(&run()).unwrap();
    let deployment = manifest.deployment(&service(), 2);
    insta::assert_json_snapshot!(deployment);
    assert_eq!(manifest.secret(&service(), "uid"), None);
}

#[test]
fn a_limit_on_processes_is_left_to_the_kubelet() {
    for mut run in [run(), with_claim()] {
        let unlimited = of(&run).unwrap();
        run.max_processes = Some(64);
        assert_eq!(of(&run), Ok(unlimited));
    }
}

#[test]
fn spread_pods_avoid_their_siblings_and_not_the_pods_that_they_replace() {
    let [old, new] = [0, 1].map(|restarts| {
        let spread = Some(NodeSpread { restarts });
        of(&Run { spread, ..run() }).unwrap().template
    });
    let rules = &new["spec"]["affinity"]["podAntiAffinity"];
    let rule = &rules["requiredDuringSchedulingIgnoredDuringExecution"][0];
    assert_eq!(rule["topologyKey"], "kubernetes.io/hostname");
    let avoided = &rule["labelSelector"]["matchLabels"];
    assert_eq!(*avoided, new["metadata"]["labels"]);
    assert_ne!(
        avoided[SPREAD_GROUP],
        old["metadata"]["labels"][SPREAD_GROUP]
    );
}

#[test]
fn files_and_secrets_are_in_a_secret_and_nowhere_else() {
    let mut run = run();
    run.runtime.files = vec![ConfigFile {
        path: "/etc/front.conf".to_owned(),
        content: "quiet".to_owned(),
        mode: 0o644,
    }];
    run.runtime.secrets = vec![control_model::goal::runtime::SecretUse {
        revision: None,
        mode: None,
        name: "key".parse().unwrap(),
        env: Some("KEY".to_owned()),
        path: Some("/etc/key".to_owned()),
    }];
    let value = control_model::secret::Value::new(b"hush");
    run.secrets.insert("key".parse().unwrap(), value);
    let manifest = of(&run).unwrap();
    let text = manifest.deployment(&service(), 1).to_string();
    for hidden in ["quiet", "hush", &BASE64_STANDARD.encode("hush")] {
        assert!(!text.contains(hidden), "{hidden} is in {text}");
        assert!(!format!("{manifest:?}").contains(hidden));
    }
    let secret = manifest.secret(&service(), "uid").unwrap();
    assert_eq!(
        secret["data"]["file-008f0747f4"],
        BASE64_STANDARD.encode("quiet")
    );
    assert_eq!(secret["data"]["secret-key"], BASE64_STANDARD.encode("hush"));
    let mut revised = run.clone();
    revised.runtime.secrets[0].revision = Some(1);
    let value = control_model::secret::Value::new(b"next");
    revised.secrets.insert("key".parse().unwrap(), value);
    let both = of(&revised)
        .unwrap()
        .beside(std::slice::from_ref(&manifest), [].into());
    let both = both.unwrap().secret(&service(), "uid").unwrap();
    assert_eq!(both["data"]["secret-key"], BASE64_STANDARD.encode("hush"));
    assert_eq!(both["data"]["secret-key.1"], BASE64_STANDARD.encode("next"));
    // A new secret value must not change the template: its hash would let anyone confirm a guess.
    let other = control_model::secret::Value::new(b"other");
    run.secrets.insert("key".parse().unwrap(), other);
    assert_eq!(of(&run).unwrap().version, manifest.version);
}

#[test]
fn a_restricted_namespace_gets_the_context_that_it_demands() {
    let manifest = Manifest::of(&service(), &run(), &Attach::Chained, Profile::Restricted);
    assert_eq!(
        manifest.unwrap().template["spec"]["containers"][0]["securityContext"],
        json!({
            "allowPrivilegeEscalation": false,
            "capabilities": { "add": ["NET_BIND_SERVICE"], "drop": ["ALL"] },
            "runAsNonRoot": true,
            "seccompProfile": { "type": "RuntimeDefault" },
        })
    );
}

#[test]
fn a_user_other_than_root_reads_its_secrets_and_runs_its_files() {
    use Profile::{Restricted, Standard};
    let mut run = run();
    run.runtime.files = vec![ConfigFile {
        path: "/bin/start".to_owned(),
        content: "x".to_owned(),
        mode: 0o700,
    }];
    run.runtime.secrets = vec![control_model::goal::runtime::SecretUse {
        revision: None,
        mode: None,
        name: "key".parse().unwrap(),
        env: None,
        path: Some("/etc/key".to_owned()),
    }];
    let value = control_model::secret::Value::new(b"hush");
    run.secrets.insert("key".parse().unwrap(), value);
    for (profile, user, group, modes) in [
        (Standard, Some("1000:2000"), Some(2_000), [0o750, 0o440]),
        (Standard, Some("1000"), Some(1_000), [0o750, 0o440]),
        (Standard, Some("0"), None, [0o700, 0o400]),
        (Standard, None, None, [0o700, 0o400]),
        (Restricted, None, Some(65_534), [0o750, 0o440]),
    ] {
        run.runtime.user = user.map(str::to_owned);
        let manifest = Manifest::of(&service(), &run, &Attach::Chained, profile).unwrap();
        let spec = &manifest.template["spec"];
        let items = &spec["volumes"][0]["secret"]["items"];
        let found = [0_usize, 1].map(|at| items[at]["mode"].as_u64().unwrap());
        assert_eq!(
            (spec["securityContext"]["fsGroup"].as_u64(), found),
            (group, modes),
            "{profile:?} {user:?}"
        );
    }
}

#[test]
fn a_setting_that_no_pod_can_have_is_refused_by_its_field() {
    type Change = fn(&mut Run);
    let cases: [(&str, Change); 6] = [
        ("image:", |run| run.image = None),
        ("writers: one", |run| run.writers = Writers::One),
        ("stopSignal: SIGQUIT", |run| {
            run.runtime.stop_signal = Some(StopSignal::Quit);
        }),
        ("user: \"www-data\"", |run| {
            run.runtime.user = Some("www-data".to_owned());
        }),
        ("user: \"2147483648\"", |run| {
            run.runtime.user = Some("2147483648".to_owned());
        }),
        ("volumes.data", |run| {
            run.runtime.volumes = vec![control_model::goal::runtime::Volume {
                host_path: Some("/".to_owned()),
                ..control_model::goal::runtime::Volume::new(
                    "data".parse().unwrap(),
                    "/data".to_owned(),
                )
            }];
        }),
    ];
    for (needle, change) in cases {
        let mut run = run();
        change(&mut run);
        let reason = of(&run).unwrap_err();
        assert!(reason.starts_with(needle), "{needle:?}: {reason}");
    }
}

/// As `k8s.io/kubernetes/third_party/forked/golang/expansion` reads a text where no variable is known.
fn expanded(text: &str) -> String {
    text.replace("$$", "$")
}

#[test]
fn a_command_and_a_value_reach_the_instance_as_they_were_written() {
    for text in ["pa$$word", "$(HOME)", "$HOME", "$", "a$$$(b)$", "plain"] {
        assert_eq!(expanded(&literal(text)), text);
        let mut run = run();
        run.command = vec![text.to_owned()];
        let deployment = of(&run).unwrap().deployment(&service(), 1);
        let command = &deployment["spec"]["template"]["spec"]["containers"][0]["command"][0];
        assert_eq!(*command, literal(text));
    }
}

#[test]
fn only_egress_all_opens_the_metadata_service() {
    for is_open in [false, true] {
        let mut run = run();
        run.runtime.reaches_metadata = is_open;
        let deployment = of(&run).unwrap().deployment(&service(), 1);
        let annotations = deployment["spec"]["template"]["metadata"]["annotations"].clone();
        let annotations = serde_json::from_value(annotations).unwrap();
        assert_eq!(cni::blocks_metadata(&annotations), !is_open);
    }
}

#[test]
fn a_containers_fields_become_the_pods_and_its_login_a_secret_of_its_own() {
    let mut run = run();
    let runtime = &mut run.runtime;
    runtime.args = vec!["--name=$(x)".to_owned()];
    runtime.read_only_root = true;
    runtime.egress = Egress::None;
    runtime.arch = ["amd64".to_owned(), "arm64".to_owned()].into();
    runtime.node_selector = [("disk".to_owned(), "ssd".to_owned())].into();
    runtime.image_pull_secrets = vec!["hub".parse().unwrap()];
    run.spread = Some(NodeSpread { restarts: 0 });
    assert!(of(&run).unwrap_err().starts_with("imagePullSecrets: hub"));
    let login = control_model::secret::Value::new(b"ann:hush");
    run.secrets.insert("hub".parse().unwrap(), login);
    let manifest = of(&run).unwrap();
    insta::assert_json_snapshot!(manifest.template);
    assert_eq!(manifest.secret(&service(), "uid"), None);
    let (name, secret) = manifest.login(&service(), "uid");
    assert_eq!(
        manifest.template["spec"]["imagePullSecrets"][0]["name"],
        name
    );
    let config = BASE64_STANDARD.decode(secret["data"][".dockerconfigjson"].as_str().unwrap());
    let config: Value = serde_json::from_slice(&config.unwrap()).unwrap();
    assert_eq!(
        config["auths"]["localhost"]["auth"],
        BASE64_STANDARD.encode("ann:hush")
    );
}

#[test]
fn a_digest_is_used_unless_it_would_replace_pods_or_no_registry_knows_it() {
    use super::super::pod_plan::{Order, choose};
    let digest = format!("sha256:{}", "a".repeat(64));
    let mut run = run();
    let before = of(&run).unwrap();
    run.pinned_image = Some(control_model::image::ResolvedImage {
        is_pushed: false,
        digest: digest.clone(),
        architectures: ["arm64".to_owned()].into(),
        is_loaded: false,
        is_stale: false,
    });
    let pinned =
        |run: &Run| Manifest::pinned(&service(), run, &Attach::Chained, Profile::Standard).unwrap();
    let with_digest = pinned(&run).unwrap();
    let spec = &with_digest.template["spec"];
    assert_eq!(
        spec["containers"][0]["image"],
        format!("localhost/front:1@{digest}")
    );
    assert!(spec["affinity"].to_string().contains("arm64"));

    let id = |instance| service().slot(instance).at(1);
    let chosen = |running: &[(u32, &Manifest)]| {
        let orders = running.iter();
        let orders = orders.map(|(instance, it)| (id(*instance), Order::Keep(it.version.clone())));
        choose(&orders.collect(), &id(0), of(&run).unwrap(), pinned(&run))
    };
    assert_eq!(chosen(&[]), with_digest);
    assert_eq!(chosen(&[(0, &before)]), before);
    assert_eq!(chosen(&[(1, &before)]), before);
    assert_eq!(chosen(&[(0, &with_digest), (1, &before)]), with_digest);

    run.pinned_image.as_mut().unwrap().is_loaded = true;
    assert_eq!(pinned(&run), None);
}

#[test]
fn two_services_never_share_a_name() {
    let name = |text: &str| object_name(&text.parse().unwrap());
    assert_eq!(name("shop/web/front"), "web-front");
    let long = |end: &str| name(&format!("shop/{}/{end}", "a".repeat(60)));
    assert!(long("front").len() <= 46);
    assert_ne!(long("front"), long("back"));
}

#[test]
fn an_empty_dir_becomes_the_pods() {
    let mut run = run();
    run.runtime.volumes = vec![control_model::goal::runtime::Volume {
        empty_dir: true,
        ..control_model::goal::runtime::Volume::new("log".parse().unwrap(), "/var/log".to_owned())
    }];
    let spec = &of(&run).unwrap().template["spec"];
    let (volume, mount) = (
        &spec["volumes"][0],
        &spec["containers"][0]["volumeMounts"][0],
    );
    assert!(volume["emptyDir"].is_object() && volume["name"] == mount["name"]);
    assert_eq!(mount["mountPath"], "/var/log");
}

#[test]
fn an_unprobed_port_gives_no_probe_and_uncapped_memory_no_limit() {
    let mut run = run();
    run.runtime.unprobed_ports = [8080].into();
    run.runtime.uncapped_memory = true;
    run.requests.disk = Bytes::new(2 << 30);
    let container = &of(&run).unwrap().template["spec"]["containers"][0];
    assert_eq!(container.get("readinessProbe"), None);
    let requests =
        json!({ "requests": { "cpu": "100m", "memory": "64Mi", "ephemeral-storage": "2Gi" } });
    assert_eq!(container["resources"], requests);
}

#[test]
fn grpc_and_headers_are_fields_of_a_kubernetes_probe() {
    let typed =
        |it| -> k8s_openapi::api::core::v1::Probe { serde_json::from_value(check(&it)).unwrap() };
    let (port, service) = (9555, "cart".to_owned());
    let grpc = typed(ProbeCheck::Grpc { port, service }).grpc.unwrap();
    assert_eq!((grpc.port, grpc.service.as_deref()), (9555, Some("cart")));
    let (path, headers) = ("/".into(), vec![("Cookie".into(), "a=b".into())]);
    let get = typed(ProbeCheck::Http {
        path,
        port,
        headers,
    });
    let header = &get.http_get.unwrap().http_headers.unwrap()[0];
    assert_eq!((&*header.name, &*header.value), ("Cookie", "a=b"));
}

#[test]
fn a_check_pulls_with_the_login_and_runs_nothing_of_the_service() {
    let mut run = with_claim();
    run.runtime.image_pull_secrets = vec!["hub".parse().unwrap()];
    let login = control_model::secret::Value::new(b"ann:hush");
    run.secrets.insert("hub".parse().unwrap(), login);
    let (instance, node) = (of(&run).unwrap(), "n1".to_owned());
    let image = instance.template["spec"]["containers"][0]["image"].clone();
    let check = instance.into_check(&service(), &service().slot(0).at(7), Some(&node));
    let (spec, slot) = (&check.template["spec"], check.slot().unwrap());
    assert_eq!(spec["containers"][0]["image"], image);
    assert_eq!(
        spec["containers"][0]["command"],
        json!(["/weft-check-pulls-the-image-only"])
    );
    assert_eq!(spec["nodeName"], "n1");
    assert_eq!(
        spec["imagePullSecrets"][0]["name"],
        check.login(&service(), "uid").0
    );
    assert!(spec.get("volumes").is_none() && slot.claims.is_empty());
    assert_ne!(slot.workload_name(&service()), set_name(&service(), 0));
}
