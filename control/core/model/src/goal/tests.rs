use super::*;

mod autoscale;
mod containers;
mod limits;
mod options;
mod placement;
mod pod_template;
mod process;
mod runtime;
mod spelling;
mod update;

const HEAD: &str = "apiVersion: weft.dev/v1alpha1\nkind: MeshApplication\n";

/// A file with one service, whose `fields` begin on line 8.
fn file(fields: &str) -> String {
    format!(
        "{HEAD}metadata: {{ name: shop }}\nspec:\n  services:\n    - name: s\n      image: a\n      {fields}\n"
    )
}

fn service(fields: &str) -> Service {
    let mut applications = parse(&file(fields)).unwrap_or_else(|errors| panic!("{errors}"));
    applications[0].services.pop_first().unwrap().1
}

fn errors(fields: &str) -> String {
    parse(&file(fields)).map(drop).unwrap_err().to_string()
}

const GOOD: &str = r#"
apiVersion: weft.dev/v1alpha1
kind: MeshApplication
metadata:
  name: bookinfo
spec:
  services:
    - name: productpage
      command: [/usr/bin/weft-bookinfo, productpage]
      ports: [{ name: http, port: 80, targetPort: 9080 }]
      requests: { cpu: 250m, memory: 64Mi }
      policies: [balanced, closest, instance]
      vips: [{ policy: balanced, address: 10.24.1.2 }]
      ingress: [{ cluster: edge, rate: 250 }]
      env: { LEVEL: info, PORT: 9080 }
    - name: ratings
      image: registry.example/ratings:1
      replicas: 1
      writers: one
      requests: { cpu: 1, memory: 1.5Gi, gpu: 1 }
      constraints: { labels: { disk: ssd }, tier: [cloud, fog], residency: [de] }
  links:
    - { from: productpage, to: ratings, maxLatency: 20ms, bandwidth: 5Mbps, rate: 100 }
    - { from: productpage, to: shop/pay/api }
  weights: { energy: 0.5, cost: 1 }
  grants:
    - { service: productpage, toHostsOf: edge }
    - { toNamespace: ops }
---
apiVersion: weft.dev/v1alpha1
kind: MeshApplication
metadata: { name: other, namespace: shop }
spec: { services: [{ name: a, command: [a] }] }
"#;

#[test]
fn a_goal_file_becomes_checked_types() {
    let applications = parse(GOOD).unwrap();
    insta::assert_yaml_snapshot!(applications);
}

#[test]
fn a_checked_application_survives_the_log() {
    for application in parse(GOOD).unwrap() {
        let text = serde_json::to_string(&application).unwrap();
        assert_eq!(
            serde_json::from_str::<Application>(&text).unwrap(),
            application
        );
    }
}

#[test]
fn every_mistake_is_reported_with_path_line_and_way_out() {
    let bad = r#"
apiVersion: weft.dev/v1
kind: MeshApplication
metadata:
  name: Bookinfo
spec:
  services:
    - name: a
      command: [a]
      ports:
        - { name: http, port: 80 }
        - { name: http, port: 80, protocol: SCTP }
        - { name: other, port: 80 }
        - { name: high, port: 70000 }
      requests: { cpu: 250u, memory: 64, gpu: -1 }
      replicas: 2000
      policies: [nearest]
      vips: [{ policy: sticky, address: 10.24 }, { policy: sticky, address: 10.28.0.1 }]
      constraints: { tier: [moon] }
      env: { 1A: x, WEFT_EPOCH: "3" }
    - name: a
      command: [a]
    - name: b
      writers: one
      replicas: 2
  links:
    - { from: a, to: nowhere }
    - { from: b, to: b, maxLatency: "20", bandwidth: 5MB }
    - { from: a, to: b, rate: -1 }
  weights: { cost: 0, energy: 0.0 }
  grants:
    - { service: c, toNamespace: x }
    - { toNamespace: x, toHostsOf: edge }
    - {}
"#;
    let errors = parse(bad).unwrap_err();
    insta::assert_snapshot!(errors.to_string());
    assert!(errors.0.len() >= 24, "{}", errors.0.len());
}

#[test]
fn a_variable_without_a_value_is_empty_and_a_wrong_one_is_named_by_its_own_line() {
    let file = |name: &str| {
        let env = format!(
            "command: [a]\n      env:\n        TOKEN:\n        NONE: \"\"\n        {name}: 010"
        );
        format!(
            "apiVersion: weft.dev/v1alpha1\nkind: MeshApplication\nmetadata: {{ name: shop }}\n\
             spec:\n  services:\n    - name: a\n      {env}\n"
        )
    };
    let application = parse(&file("MODE")).unwrap().remove(0);
    let env = &application.services.values().next().unwrap().env;
    let env: Vec<_> = env
        .iter()
        .map(|(name, value)| (&**name, &**value))
        .collect();
    assert_eq!(env, [("MODE", "010"), ("NONE", ""), ("TOKEN", "")]);
    let error = parse(&file("cluster name")).unwrap_err().to_string();
    assert!(
        error.starts_with("line 11: spec.services[0].env: "),
        "{error}"
    );
}

#[test]
fn debris_in_a_copied_file_is_named() {
    for (from, to, line, way_out) in [
        ("kind: ", "kind:\u{a0}", 2, "no-break space"),
        ("apiVersion", "```yaml\napiVersion", 1, "remove it"),
        ("  services:", "\tservices:", 6, "use spaces"),
    ] {
        let file = GOOD.trim_start().replacen(from, to, 1);
        let error = parse(&file).unwrap_err().to_string();
        assert!(error.contains(way_out), "{to:?}: {error}");
        assert!(error.starts_with(&format!("line {line}: ")), "{error}");
    }
}

#[test]
fn only_a_udp_port_can_follow() {
    let port = "{ name: http, port: 80, targetPort: 9080 }";
    let udp = "{ name: http, port: 80, protocol: UDP, follow: true }";
    let applications = parse(&GOOD.replace(port, udp)).unwrap();
    let service = applications[0].services.values().next().unwrap();
    assert!(service.ports[0].follow);
    let tcp = "{ name: http, port: 80, follow: true }";
    let error = parse(&GOOD.replace(port, tcp)).unwrap_err().to_string();
    assert!(
        error.contains("ports[0].follow") && error.contains("protocol: UDP"),
        "{error}"
    );
}

#[test]
fn a_document_of_the_wrong_form_is_refused_with_its_line() {
    let cases = [
        ("unknown field", GOOD.replace("replicas: 1", "replica: 1")),
        (
            "duplicate key",
            GOOD.replace("replicas: 1", "replicas: 1\n      replicas: 2"),
        ),
        ("wrong type", GOOD.replace("replicas: 1", "replicas: many")),
        (
            "no list",
            GOOD.replace(
                "policies: [balanced, closest, instance]",
                "policies: balanced",
            ),
        ),
        (
            "missing field",
            GOOD.replace("kind: MeshApplication\nmetadata:\n", "metadata:\n"),
        ),
        (
            "no yaml",
            GOOD.replace("spec:\n  services:", "spec: [\n  services:"),
        ),
        ("empty", String::new()),
        (
            "twice",
            format!("{GOOD}---{}", GOOD.split("---").next().unwrap()),
        ),
    ];
    let shown: Vec<String> = cases
        .iter()
        .map(|(name, yaml)| format!("{name}: {}", parse(yaml).unwrap_err()))
        .collect();
    insta::assert_snapshot!(shown.join("\n"));
}

proptest::proptest! {
    #[test]
    fn no_text_makes_the_parser_panic(text in "[a-z0-9:\\[\\]{}, \n&*-]{0,200}") {
        let _ = parse(&text);
    }
}

#[test]
fn the_goal_file_of_the_readme_is_a_goal_file() {
    let readme = include_str!("../../../../../README.md");
    let rest = &readme[readme.find("apiVersion: weft").unwrap()..];
    let (yaml, _) = rest.split_once("```").unwrap();
    assert_eq!(parse(yaml).unwrap().len(), 1);
}

#[test]
fn services_may_share_anchors_as_long_as_all_together_is_of_a_size() {
    let file = |services: usize, words: usize| {
        let command = vec!["a"; words].join(", ");
        let services: String = (0..services)
            .map(|number| format!("    - {{ name: s{number}, command: *command, env: *env }}\n"))
            .collect();
        format!(
            "apiVersion: weft.dev/v1alpha1\nkind: MeshApplication\nmetadata: {{ name: shop }}\nspec:\n  services:\n    \
             - {{ name: s, command: &command [{command}], env: &env {{ A: b }} }}\n{services}"
        )
    };
    assert_eq!(parse(&file(200, 1)).unwrap()[0].services.len(), 201);
    // A file of 60 KB that stands for a million words.
    let error = parse(&file(1_001, 1_000)).unwrap_err().to_string();
    assert!(error.contains("the file is too large"), "{error}");
}
