use serde_json::{Value, json};

use super::*;

const EVERY_FIELD: &str = r#"
apiVersion: weft.dev/v1alpha1
kind: MeshApplication
metadata: { name: "123", namespace: "no" }
spec:
  domain: shop.svc
  project: my_shop
  priority: -5
  weights: { energy: 0.001, cost: 1000, latency: 2.5, performance: 1 }
  budget: { watts: 50, carbon: 20 }
  partition: { zone: north }
  services:
    - name: web
      aliases: [W_2, a.local]
      image: web:1
      imagePullSecrets: [login]
      entrypoint: [sh, -c]
      args: ["a, b", ""]
      workingDir: /srv
      user: "1:2"
      dependsOn: [{ service: job, condition: completed }, db]
      replicas: 3
      autoscale: { min: 2, max: 9, cpu: 170%, callsPerInstance: 5, responseTime: 1.5s, predict: true }
      ports:
        - { name: b, port: 80, targetPort: 8080, publish: { port: 443, clusters: [edge] }, readiness: false }
        - { name: a, port: 80, protocol: UDP, follow: true, publish: true }
      anyPort: true
      outlierDetection: false
      closeConnectionsOnUnready: true
      policies: [balanced, least_loaded, instance]
      vips: [{ policy: balanced, address: 10.24.0.9 }, { policy: balanced, address: "fd00::" }]
      splice: true
      egress: none
      env: { A: "1" }
      secrets: [{ name: s, env: S, path: /s, mode: '0440' }]
      requests: { cpu: 1.5, memory: 1.2Gi, ephemeralStorage: 2Gi, gpu: 1 }
      limits: { cpu: 2, memory: none, egressBandwidth: 1500kbps }
      constraints: { labels: { a: b }, matchExpressions: [{ key: a, operator: NotIn, values: ["no", "7", ""] }, { key: a, operator: Exists }], tier: [fog, edge, cloud], residency: ["NO"], cluster: edge, minUplink: 2Mbps, arch: [386], location: { latitude: -0.000001, longitude: 180, maxDistance: 1234m } }
      nodeSelector: { camera: "true" }
      spread: node
      pinned: true
      tolerationSeconds: 5m
      move: auto
      backup: { every: 6h, keep: 28, repository: "s3:https://s3.example.com/b", secret: restic }
      ingress: [{ cluster: edge, rate: 0, maxLatency: 54321us }]
      readiness: { httpGet: { port: b, path: "/?a", httpHeaders: [{ name: A, value: b c }] }, initialDelaySeconds: 1, periodSeconds: 2 }
      liveness: { grpc: { port: 9, service: a.B }, timeoutSeconds: 3, failureThreshold: 4, successThreshold: 5 }
      startupSeconds: 600
      stopSignal: SIGTERM
      terminationGracePeriodSeconds: 0
      minReadySeconds: 0
      maxUnavailable: 1
      maxSurge: 25%
      readOnlyRoot: true
      hostname: "007"
      hostAliases: [{ ip: "::1", hostnames: ["no"] }, { ip: host-gateway, hostnames: [a, b] }]
      securityContext:
        privileged: true
        allowPrivilegeEscalation: false
        capabilities: { add: [NET_ADMIN], drop: [ALL] }
        sysctls: [{ name: net.ipv4.ip_local_port_range, value: 1024 65000 }]
        supplementalGroups: [44, video]
      ulimits: [{ name: memlock, soft: 0, hard: -1 }]
      devices: [{ hostPath: /dev/a, path: /dev/b }]
      hostTimeZone: true
      imageHealthcheck: true
      mayComplete: true
      maxRestarts: 0
      keepWritableLayer: true
      tty: true
      stdin: true
      init: true
      postStart: [{ command: [a, "1"], user: "0", workingDir: /a, env: { A: "1", B: "" } }]
      preStop: [{ command: [a] }, { command: [b] }]
      unsetEnv: ["NO"]
      readOnlyFiles: true
      failOpen: true
      networks: [{ name: "1" }, { name: a_b, aliases: [db, "2"] }]
      volumes:
        - { name: a, mountPath: /a, hostPath: /h, shared: true, readOnly: true }
        - { name: b, mountPath: /b, emptyDir: {} }
        - { name: m, mountPath: /m, emptyDir: { medium: Memory, sizeLimit: 1025B, mode: "1777", uid: 1, gid: 2 } }
        - { name: c, mountPath: /c, size: 5G, storageClassName: fast }
      files: [{ path: /f, content: "a\n  b\n", mode: "0600" }]
      podTemplate: { spec: { priority: 1, subdomain: "1", tolerations: [{}], enableServiceLinks: false } }
    - { name: db, image: db, command: [db], writers: one, limits: { memory: 1Gi }, readiness: { tcpSocket: { port: 1 } }, liveness: { exec: { command: [a] } } }
    - { name: job, command: [job], restart: onFailure, policies: [], spread: cluster }
    - { name: once, command: [job], restart: never, replicas: 0 }
    - { name: hub, image: hub, hostNetwork: true }
    - name: site
      image: site
      publishNotReadyAddresses: true
      keepImageVolumes: true
      ports:
        - { name: a, port: 1, publish: { hostIP: "::1", sourceRanges: [10.0.0.0/8], local: true } }
        - { name: b, port: 2, publish: { local: preferred } }
      volumes:
        - { name: a, mountPath: /a, claimName: a, upload: ./a, subPath: b/c }
        - { name: b, mountPath: /b, hostPath: /h, shared: false, create: true }
    - { name: both, backends: [web, db] }
  links:
    - all
    - { from: web, to: both, maxLatency: 1us, maxLoss: 0.5%, bandwidth: 1500bps, rate: 0, policy: closest }
    - { from: web, to: a/b/c }
  grants: [{ services: [web], toNamespace: ops }, { toHostsOf: edge }]
"#;

/// The fields that exclude some of the above.
const FLEET: &str = r#"
apiVersion: weft.dev/v1alpha1
kind: MeshApplication
metadata: { name: shop }
spec:
  fleet:
    clusterSelector: { matchLabels: { kind: "no" }, matchExpressions: [{ key: a, operator: Exists }] }
    values: { currency: "1" }
    rollout:
      waves:
        - { clusterSelector: { matchLabels: { ring: pilot } }, pause: manual }
        - { clusters: 3, pause: 1h }
        - { clusters: 100% }
      maxFailed: 7%
      check: smoke
  services:
    - { name: smoke, image: smoke, restart: never }
    - { name: till, image: till, env: { A: "${values.currency}" }, ports: [{ name: a, port: 1 }], fallback: default/b/c }
    - { name: erp, externalName: db.plant, ports: [{ name: a, port: 1 }] }
    - { name: plc, addresses: [192.0.2.1, "2001:db8::1"], ports: [{ name: a, port: 1 }] }
"#;

#[track_caller]
fn round_trip(text: &str) -> String {
    let goals = goal::parse(text).unwrap();
    let written = write(&goals[0]);
    assert_eq!(goal::parse(&written), Ok(goals), "{written}");
    assert_eq!(control_model::text::printable_lines(&written), written);
    written
}

#[test]
fn a_goal_with_every_field_of_the_schema_is_written_as_the_same_goal() {
    let (written, schema) = (round_trip(EVERY_FIELD) + &round_trip(FLEET), goal::schema());
    let types = schema["$defs"].as_object().unwrap().values();
    let fields: Vec<_> = types
        .filter_map(|it| it.get("properties").and_then(Value::as_object))
        .flat_map(|it| it.keys())
        .collect();
    assert!(fields.len() > 100);
    for field in fields {
        assert!(written.contains(&format!(" {field}:")), "{field}");
    }
    round_trip(&EVERY_FIELD.replace("    - all\n", ""));
}

#[test]
fn any_text_survives_as_a_key_and_as_a_value() {
    let long = "k".repeat(1_100);
    let pieces = [
        "",
        "a",
        " ",
        "\n",
        "\r",
        "\t",
        "-",
        ":",
        "#",
        ",",
        "'\"\\",
        "~",
        "Null",
        "<<",
        "1e3",
        "a\n---\n \n\tb",
        "\u{1b}\u{85}\u{2028}\u{202e}\u{feff}",
        "ü😀",
        &long,
    ];
    for text in pieces
        .iter()
        .flat_map(|a| pieces.map(|b| format!("{a}{b}")))
    {
        let text = json!(text).to_string().replace('\u{feff}', "\\ufeff");
        round_trip(&format!(
            "apiVersion: weft.dev/v1alpha1\nkind: MeshApplication\nmetadata: {{ name: a }}\nspec: {{ services: [{{ name: a, command: [a, {text}], env: {{ A: {text} }}, nodeSelector: {{ ? {text} : a }} }}] }}"
        ));
    }
}
