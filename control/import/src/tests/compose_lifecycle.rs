//! The restarts, health checks, terminals and hooks of Compose's services.

use control_model::goal::Restart;

use super::*;

#[test]
fn restart_means_what_it_does_under_docker() {
    let waits = "depends_on: { a: { condition: service_completed_successfully } }";
    let limited =
        "restart: always, deploy: { restart_policy: { condition: on-failure, max_attempts: 4 } }";
    for (a, b, restart, most, keeps_layer) in [
        ("", "", Restart::OnFailure, Some(0), false),
        (
            "ports: [80]",
            "depends_on: [a]",
            Restart::OnFailure,
            Some(0),
            false,
        ),
        (
            "restart: 'no'",
            "depends_on: [a]",
            Restart::OnFailure,
            Some(0),
            false,
        ),
        ("restart: 'no'", "", Restart::Never, None, false),
        ("", waits, Restart::Never, None, false),
        (
            "restart: on-failure, ports: [80]",
            "",
            Restart::OnFailure,
            None,
            true,
        ),
        (
            "restart: 'on-failure:2'",
            "",
            Restart::OnFailure,
            Some(2),
            true,
        ),
        (
            "restart: 'on-failure:2'",
            waits,
            Restart::OnFailure,
            Some(2),
            true,
        ),
        (limited, "", Restart::OnFailure, Some(4), true),
        ("restart: unless-stopped", "", Restart::Always, None, true),
    ] {
        let result = converted(
            &format!("services: {{ a: {{ image: a, {a} }}, b: {{ image: b, {b} }} }}"),
            &[],
        );
        let (_, it) = result.application().services.pop_first().unwrap();
        let found = (
            it.runtime.restart_policy(),
            it.runtime.options().max_restarts,
            it.keeps_layer,
        );
        assert_eq!(found, (restart, most, keeps_layer), "{a}; {b}");
        assert_eq!(result.losses(), "");
    }
}

#[test]
fn a_shared_image_turns_no_health_check_off() {
    let text = "services: { web: { image: a, healthcheck: { test: x } }, worker: { image: a } }";
    let (_, web) = converted(text, &[])
        .application()
        .services
        .pop_first()
        .unwrap();
    assert_eq!((web.publishes_unready, web.fails_open), (false, true));
}

#[test]
fn terminals_hooks_and_file_systems_in_memory_are_carried_over() {
    let result = converted(
        "services:
  a:
    image: a
    restart: always
    tty: true
    stdin_open: true
    init: true
    post_start: [{ command: chown -R 5 /d, user: root, working_dir: /d, environment: [A=1] }, { command: [b] }]
    pre_stop: [{ command: [flush] }]
    tmpfs: ['/run', '/tmp:size=1m,mode=1700,uid=5']
    volumes: [{ type: tmpfs, target: /cache, tmpfs: { size: 2m, mode: 0o750 } }]",
        &[],
    );
    result.assert_spec(
        "
  project: shop
  links: all
  services:
    - name: a
      image: a
      networks: [{ name: shop_default }]
      anyPort: true
      keepImageVolumes: true
      keepWritableLayer: true
      tty: true
      stdin: true
      init: true
      postStart: [{ command: [chown, -R, '5', /d], user: root, workingDir: /d, env: { A: '1' } }, { command: [b] }]
      preStop: [{ command: [flush] }]
      volumes:
        - { name: cache, mountPath: /cache, emptyDir: { medium: Memory, sizeLimit: 2Mi, mode: '0750' } }
        - { name: run, mountPath: /run, emptyDir: { medium: Memory } }
        - { name: tmp, mountPath: /tmp, emptyDir: { medium: Memory, sizeLimit: 1Mi, mode: '1700', uid: 5 } }",
    );
    assert_eq!(result.losses(), "");
}
