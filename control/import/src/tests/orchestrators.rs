use super::*;

#[test]
fn oakestras_addresses_become_vips_wherever_they_stand() {
    let result = converted(
        r#"{ "sla_version": "v2.0", "applications": [{ "application_name": "Shop", "application_namespace": "eu", "microservices": [
  { "microservice_name": "web", "code": "web", "memory": 100, "vcpus": 1, "storage": 500, "port": "80:8080;53/udp",
    "cmd": ["get", "http://10.30.1.2:80/ 110.30.1.2"],
    "environment": ["BANK=10.30.1.20"],
    "constraints": [{ "type": "direct", "cluster": "Edge", "node": "pi" }, { "type": "latency", "area": "rome", "threshold": 20 }],
    "connectivity": [{ "target_microservice_id": "2", "con_constraints": [{ "type": "latency", "threshold": 5 }, { "type": "bandwidth", "threshold": 8 }] }] },
  { "microserviceID": "2", "microservice_name": "db", "code": "db", "addresses": { "rr_ip": "10.30.1.2" } }] },
  { "application_name": "bank", "microservices": [{ "microservice_name": "api", "code": "api", "addresses": { "rr_ip": "10.30.1.20" } }] }] }"#,
        &[],
    );
    result.assert_spec("
  services:
    - { name: db, image: db, anyPort: true, vips: [{ policy: balanced, address: 10.24.1.2 }] }
    - name: web
      image: web
      entrypoint: [get, 'http://10.24.1.2:80/ 110.30.1.2']
      env: { BANK: 10.24.1.20 }
      anyPort: true
      ports: [{ name: tcp-8080, port: 8080, publish: 80, readiness: false }, { name: udp-53, port: 53, protocol: UDP, publish: 53 }]
      requests: { memory: 100Mi, ephemeralStorage: 500Mi }
      limits: { memory: none }
      constraints: { cluster: edge }
      nodeSelector: { kubernetes.io/hostname: pi }
      ingress: [{ cluster: rome, rate: 1, maxLatency: 20ms }]
  links: [all, { from: web, to: db, maxLatency: 5ms }, { from: db, to: web, maxLatency: 5ms, bandwidth: 8kbps }, { from: web, to: default/bank/api }]");
    assert!(
        result
            .goal
            .ends_with("{ services: [api], toNamespace: eu }\n"),
        "{}",
        result.goal
    );
    assert_eq!(
        result.losses(),
        "2 dropped vcpus, 3 changed cmd, 4 changed environment[0], 5 changed area, 7 changed rr_ip, 8 changed rr_ip"
    );
}

#[test]
fn oakestras_geographic_constraint_is_kept() {
    let result = converted(
        r#"{ "microservices": [
  { "microservice_name": "a", "code": "a", "constraints": [{ "type": "geo", "location": "11.575, 48.137", "threshold": 2.5 }] },
  { "microservice_name": "b", "code": "b", "constraints": [{ "type": "geo", "location": "Munich", "threshold": 100 }] }],
  "application_name": "geo" }"#,
        &[],
    );
    result.assert_spec("
  services:
    - { name: a, image: a, anyPort: true, constraints: { location: { latitude: 48.137, longitude: 11.575, maxDistance: 2.5km } } }
    - { name: b, image: b, anyPort: true }
  links: all");
    assert_eq!(result.losses(), "3 dropped constraints[0]");
}

#[test]
fn oakestras_bandwidths_and_convergence_time_are_kept() {
    let result = converted(
        r#"{ "application_name": "thin", "microservices": [
  { "microservice_name": "a", "code": "a", "bandwidth_in": 1500, "bandwidth_out": 500,
    "constraints": [{ "type": "direct", "cluster": "edge", "convergence_time": 300 }] },
  { "microservice_name": "b", "code": "b", "bandwidth_in": 0, "bandwidth_out": 0 }] }"#,
        &[],
    );
    result.assert_spec("
  services:
    - { name: a, image: a, anyPort: true, startupSeconds: 300, constraints: { cluster: edge, minUplink: 2Mbps } }
    - { name: b, image: b, anyPort: true }
  links: all");
    assert!(!result.losses().contains("dropped"), "{}", result.losses());
}

#[test]
fn a_descriptor_that_cannot_run_is_refused_with_the_cause() {
    for (text, cause) in [
        (
            "microservices: [{ microservice_name: a, code: a, virtualization: unikernel }]",
            "not unikernel: build",
        ),
        (
            "microservices: [{ microservice_name: a, code: 'https://a.example/a.py' }]",
            "from a URL",
        ),
        (
            "microservices: [{ microservice_name: a.b, code: a }]",
            "\"a.b\" is not a name",
        ),
        ("microservices: []", "has no microservices"),
        ("api_version: v0.3.0\napplications: []", "not version 2"),
        (
            "kind: Application\nmetadata: { name: a, qos: {} }",
            "--tier",
        ),
        (
            "kind: CodecoApp\nmetadata: { name: a }\nspec: { codecoapp-msspec: [{ podspecname: a }] }",
            "first schema",
        ),
    ] {
        assert_refused(text, cause);
    }
}

#[test]
fn qonnects_calls_through_an_ingress_go_to_the_service() {
    let tier = |tier, name: &str, data: &str| {
        Input { tier: Some(tier), ..input(&"kind: List
items:
- { kind: Pod, metadata: { name: NAME, labels: { app: NAME } }, spec: { containers: [{ image: a, envFrom: [{ configMapRef: { name: c } }] }] } }
- { kind: Service, metadata: { name: NAME }, spec: { selector: { app: NAME }, ports: [{ name: http, port: 90 }] } }
- { kind: ConfigMap, metadata: { name: c }, data: { DATA } }
- kind: Ingress
  metadata: { name: i, annotations: { nginx.ingress.kubernetes.io/rewrite-target: /$2 } }
  spec: { rules: [{ http: { paths: [{ path: '/q/NAME(/|$)(.*)', backend: { service: { name: NAME, port: { name: http } } } }] } }] }".replace("NAME", name).replace("DATA", data)) }
    };
    let mut inputs = [
        input("kind: Application\nmetadata: { name: q, qos: { energy: 1.0, pricing: 0.25 } }"),
        tier(
            Tier::Cloud,
            "web",
            "A_HOST: '[FOG_CLUSTER_IP]', A_PORT: 80/q/api, D_HOST: '[FOG_CLUSTER_IP]', D_PORT: 80/q/db",
        ),
        tier(
            Tier::Fog,
            "api",
            "URL: 'http://[FOG_CLUSTER_IP]:80/q/db/v1'",
        ),
        tier(Tier::Fog, "db", ""),
    ];
    attempt(&inputs, &options(), &[]).unwrap().assert_spec("
  domain: default.svc.cluster.local
  weights: { energy: 1, cost: 0.25 }
  links: all
  services:
    - { name: db, image: a, anyPort: true, constraints: { tier: [fog] }, ports: &ports [{ name: http, port: 90, readiness: false }] }
    - { name: api, image: a, anyPort: true, constraints: { tier: [fog] }, ports: *ports, env: { URL: 'http://db:90/v1' } }
    - name: web
      image: a
      anyPort: true
      constraints: { tier: [cloud] }
      ports: [{ name: http, port: 90, publish: 90, readiness: false }]
      env: { A_HOST: api, A_PORT: 90, D_HOST: db, D_PORT: 90 }");
    inputs[3].tier = Some(Tier::Edge);
    let error = attempt(&inputs, &options(), &[]).unwrap_err().to_string();
    assert!(
        error.contains("data.URL: no Ingress") && error.contains("data.D_HOST: no Ingress"),
        "{error}"
    );
}

#[test]
fn codecos_channels_and_classes_become_links_priority_and_budget() {
    let text = "kind: CodecoApp
metadata: { name: instance }
spec:
  appName: shop
  appEnergyLimit: '20'
  qosClass: Gold
  securityClass: Good
  performanceProfile: Greenness
  codecoapp-msspec:
  - { serviceName: db, podspec: { containers: [{ image: db, resources: { limits: { memory: 1Gi } } }] } }
  - serviceName: web
    podspec: { containers: [{ image: web, ports: [{ containerPort: 80, hostPort: 8080 }] }] }
    serviceChannels:
    - { otherService: { appName: shop, serviceName: db, port: 0 }, advancedChannelSettings: { maxDelay: 10ms, minBandwidth: '5', frameSize: 100, sendInterval: 10 } }
    - { otherService: { appName: bank, serviceName: api }, advancedChannelSettings: { maxDelay: 1000000 } }";
    let options = Options {
        total_watts: Some(500),
        ..options()
    };
    attempt(&[input(text)], &options, &[]).unwrap().assert_spec("
  domain: default.svc.cluster.local
  priority: 300
  budget: { watts: 100 }
  weights: { energy: 4, cost: 1, latency: 1, performance: 1 }
  services:
    - { name: db, image: db, anyPort: true, requests: { memory: 1Gi }, limits: { memory: 1Gi }, constraints: &good { matchExpressions: [{ key: weft.dev/security-class, operator: In, values: [good, high] }] } }
    - { name: web, image: web, anyPort: true, constraints: *good, ports: [{ name: tcp-80, port: 80, publish: 8080, readiness: false }] }
  links: [all, { from: web, to: db, maxLatency: 20ms, bandwidth: 80kbps }, { from: web, to: default/bank/api }]");
    assert_eq!(
        converted(text, &[]).losses(),
        "5 dropped appEnergyLimit, 6 changed qosClass, 14 changed advancedChannelSettings"
    );
}

fn codeco_with(classes: &str) -> String {
    format!(
        "kind: CodecoApp
metadata: {{ name: shop }}
spec:
  {classes}
  codecoapp-msspec:
  - {{ serviceName: web, podspec: {{ initContainers: [{{ name: seed, image: seed }}], containers: [{{ image: web }}] }} }}"
    )
}

#[test]
fn codecos_classes_bind_every_instance_to_at_least_that_class() {
    for (classes, expected) in [
        ("securityClass: High", "weft.dev/security-class in (high)"),
        (
            "securityclass: LOW",
            "weft.dev/security-class in (good,high,low,medium)",
        ),
        ("securityClass: None", ""),
        (
            "complianceClass: Low",
            "weft.dev/compliance-class in (high,low,medium)",
        ),
        (
            "securityClass: Good\n  complianceClass: Medium",
            "weft.dev/security-class in (good,high) weft.dev/compliance-class in (high,medium)",
        ),
    ] {
        let services = converted(&codeco_with(classes), &[]).application().services;
        assert_eq!(services.len(), 2);
        for service in services.values() {
            let needs = service
                .constraints
                .expressions
                .iter()
                .map(ToString::to_string);
            assert_eq!(Vec::from_iter(needs).join(" "), expected);
        }
    }
}

#[test]
fn an_unknown_class_is_refused_even_where_losses_are_allowed() {
    for (classes, cause) in [
        (
            "securityClass: Dev",
            "securityClass: \"Dev\" is not a known class: use none, low, medium, good, high",
        ),
        (
            "complianceClass: None",
            "complianceClass: \"None\" is not a known class: use low, medium, high",
        ),
        ("securityClass: [High]", "securityClass: is a list"),
    ] {
        assert_refused(&codeco_with(classes), cause);
    }
}
