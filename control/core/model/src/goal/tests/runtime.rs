//! Valid and invalid runtime settings.

use super::super::{Application, parse, runtime::ProbeCheck};

fn service(fields: &str) -> String {
    format!(
        "apiVersion: weft.dev/v1alpha1\nkind: MeshApplication\nmetadata: {{ name: shop }}\nspec:\n  services:\n    - name: db\n      command: [postgres]\n      env: {{ MODE: fast }}\n      requests: {{ memory: 64Mi }}\n      ports: [{{ name: sql, port: 80, targetPort: 5432 }}]\n      {fields}\n"
    )
}

fn parsed(fields: &str) -> Application {
    parse(&service(fields)).unwrap().remove(0)
}

const ALL: &str = r#"readiness: { exec: { command: [pg_isready, -q] }, periodSeconds: 5 }
      liveness: { httpGet: { path: /healthz, port: sql }, failureThreshold: 5 }
      startupSeconds: 120
      terminationGracePeriodSeconds: 60
      stopSignal: SIGINT
      workingDir: /srv/
      user: postgres:postgres
      volumes:
        - { name: data, mountPath: /var/lib/postgresql }
        - { name: shared, mountPath: /data, hostPath: /srv/data, readOnly: true }
      files: [{ path: /etc/app.conf, content: "a=b", mode: 0640 }]
      secrets: [{ name: password, env: PGPASSWORD, path: /run/secrets/password }]
      limits: { cpu: 2, memory: 512Mi }
      pinned: true"#;

#[test]
fn surroundings_become_checked_types() {
    insta::assert_yaml_snapshot!(parsed(ALL).services);
}

#[test]
fn kubernetes_names_of_probes_are_known_too() {
    let long = parsed("readinessProbe: { tcpSocket: { port: 5432 } }");
    let short = parsed("readiness: { tcp: { port: sql } }");
    assert_eq!(long, short);
    let probe = long
        .services
        .values()
        .next()
        .unwrap()
        .runtime
        .readiness
        .clone();
    assert_eq!(probe.unwrap().check, ProbeCheck::Tcp { port: 5432 });
}

#[test]
fn fields_that_are_left_out_are_not_stored() {
    let text = serde_json::to_string(&parsed("replicas: 2")).unwrap();
    assert!(
        !text.contains("runtime") && !text.contains("pinned"),
        "{text}"
    );
}

#[test]
fn mistakes_in_surroundings_name_field_value_and_way_out() {
    let bad = r#"readiness: { httpGet: { path: "a b", port: web } }
      liveness: { periodSeconds: 0 }
      startupSeconds: 0
      terminationGracePeriodSeconds: 90000
      stopSignal: TERM
      workingDir: srv
      user: "a b"
      volumes:
        - { name: data, mountPath: / }
        - { name: data, mountPath: /data, hostPath: ../x }
        - { name: data, mountPath: /data/ }
      files: [{ path: /data, content: "", mode: 0999 }]
      secrets: [{ name: password }, { name: other, env: MODE }, { name: third, env: WEFT_A }]
      limits: { memory: 32Mi }"#;
    insta::assert_snapshot!(parse(&service(bad)).unwrap_err());
}

#[test]
fn the_examples_are_goal_files() {
    for yaml in [
        include_str!("../../../../../../examples/nginx.yaml"),
        include_str!("../../../../../../examples/tomcat.yaml"),
        include_str!("../../../../../../examples/redis.yaml"),
        include_str!("../../../../../../examples/postgres.yaml"),
        include_str!("../../../../../../examples/etcd.yaml"),
    ] {
        let applications = parse(yaml).unwrap_or_else(|errors| panic!("{errors}:\n{yaml}"));
        assert_eq!(applications.len(), 1);
    }
}
