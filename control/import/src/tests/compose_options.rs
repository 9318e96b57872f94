//! The options of Compose's containers, and the losses that an application would not survive.

use super::*;

const HOST: [(&str, &str); 4] = [
    ("html/index.html", "a"),
    ("html/logo.png", "\0"),
    ("conf/a", "a"),
    ("plain.conf", "a"),
];

fn by_default(text: &str, host: &[(&str, &str)]) -> Result<Conversion, Refused> {
    attempt(
        &[input(text)],
        &Options {
            allow_losses: false,
            ..options()
        },
        host,
    )
}

#[test]
fn names_privileges_limits_and_devices_are_carried_over_without_a_loss() {
    let result = converted(
        "services:
  a:
    image: a
    hostname: station
    extra_hosts: ['printer:192.0.2.7', 'six=[2001:db8::1]']
    environment: { URL: 'http://host.docker.internal' }
    cap_add: [net_admin]
    cap_drop: [ALL]
    security_opt: ['no-new-privileges:true']
    group_add: [dialout, 44]
    sysctls: [net.core.somaxconn=1024]
    ulimits: { nofile: 4096, memlock: { soft: 1, hard: -1 } }
    devices: ['/dev/zero:/dev/ttyUSB0:rwm', /dev/dri]
    volumes: ['/etc/localtime:/etc/localtime:ro', '/srv/Sitefile:/etc/Sitefile:ro', '/run/a.sock:/a.sock', '/dev/snd:/dev/snd']
    depends_on: { b: { condition: service_healthy } }
  b: { image: b, network_mode: host, ports: [80], privileged: true, sysctls: { kernel.msgmax: 9000 } }",
        &[],
    );
    result.assert_spec(
        "
  links: all
  services:
    - name: a
      image: a
      anyPort: true
      keepImageVolumes: true
      aliases: [station]
      hostname: station
      hostAliases:
        - { ip: 192.0.2.7, hostnames: [printer] }
        - { ip: '2001:db8::1', hostnames: [six] }
        - { ip: host-gateway, hostnames: [host.docker.internal] }
      env: { URL: 'http://host.docker.internal' }
      securityContext:
        allowPrivilegeEscalation: false
        capabilities: { add: [NET_ADMIN], drop: [ALL] }
        supplementalGroups: [dialout, 44]
        sysctls: [{ name: net.core.somaxconn, value: 1024 }]
      ulimits: [{ name: nofile, soft: 4096 }, { name: memlock, soft: 1, hard: -1 }]
      devices: [{ hostPath: /dev/zero, path: /dev/ttyUSB0 }, { hostPath: /dev/dri }, { hostPath: /dev/snd }]
      volumes:
        - { name: host-run-a-sock, mountPath: /a.sock, hostPath: /run/a.sock, shared: true }
        - { name: etc-sitefile, mountPath: /etc/Sitefile, hostPath: /srv/Sitefile, readOnly: true, create: true }
      hostTimeZone: true
      mayComplete: true
      maxRestarts: 0
      dependsOn: [{ service: b, condition: ready }]
    - name: b
      image: b
      anyPort: true
      keepImageVolumes: true
      imageHealthcheck: true
      failOpen: true
      mayComplete: true
      maxRestarts: 0
      hostNetwork: true
      securityContext: { privileged: true, sysctls: [{ name: kernel.msgmax, value: 9000 }] }",
    );
    assert_eq!(result.losses(), "");
}

#[test]
fn a_loss_that_stops_the_application_or_leaves_data_behind_is_refused_unless_allowed() {
    let large = "x".repeat((1 << 20) + 1);
    let host = [&HOST[..], &[("db/ibdata1", &large)]].concat();
    for (service, rest, cause) in [
        ("network_mode: 'service:b'", "", "a.network_mode: "),
        ("pid: host", "", "a.pid: "),
        ("volumes_from: [b]", "", "a.volumes_from: "),
        ("gpus: all", "", "a.gpus: "),
        (
            "ports: ['127.0.0.1:1:1', '192.0.2.1:1:1']",
            "",
            "at one address",
        ),
        (
            "ports: ['127.0.0.1:1:1']",
            "  b: { image: b, ports: ['192.0.2.1:1:1'] }",
            "another service has port 1",
        ),
        ("devices: [nvidia.com/gpu=all]", "", "a.devices[0]: "),
        ("volumes: ['./db:/db']", "", "would start without its files"),
        ("volumes: ['./html:/html:ro']", "", "/html/logo.png"),
        (
            "volumes: ['/var/run/docker.sock:/var/run/docker.sock:ro']",
            "",
            "through Docker",
        ),
        ("volumes: ['/sys:/sys:ro']", "", "over /sys"),
        (
            "volumes: ['./conf:/v']",
            "  b: { image: b, volumes: ['./conf:/v'] }",
            "is not shared with the other services",
        ),
        (
            "volumes: ['v:/v']",
            "volumes: { v: { external: true } }",
            "volumes.v.external: ",
        ),
        (
            "volumes: ['v:/v']",
            "volumes: { v: { driver_opts: { type: nfs } } }",
            "volumes.v.driver_opts: ",
        ),
        (
            "networks: [n]",
            "networks: { n: { driver: macvlan } }",
            "networks.n.driver: ",
        ),
        (
            "networks: { default: { ipv4_address: 10.5.0.2 } }",
            "  b: { image: b, dns: 10.5.0.2 }",
            "b uses this one",
        ),
    ] {
        let text = format!("services:\n  a: {{ image: a, {service} }}\n{rest}");
        let error = by_default(&text, &host).unwrap_err().to_string();
        assert!(
            error.contains(cause) && error.contains("--allow-losses"),
            "{error}"
        );
        assert!(
            converted(&text, &host).losses().contains("dropped"),
            "{text}"
        );
    }
}

#[test]
fn a_loss_that_the_application_survives_is_only_reported() {
    for service in [
        "ports: ['127.0.0.1:80:80', '[::1]:80:80']",
        "networks: { default: { ipv4_address: 10.5.0.2 } }, command: ping 10.5.0.20",
        "volumes: ['./plain.conf:/site.conf']",
        "ipc: host",
        "volumes: ['/etc/hosts:/etc/hosts:ro']",
    ] {
        let result = by_default(&format!("services:\n  a: {{ image: a, {service} }}"), &HOST);
        assert_ne!(result.unwrap().losses(), "", "{service}");
    }
}

#[test]
fn harmless_losses_take_one_line_and_pass_strict() {
    let text = "services:
  a: { image: a, restart: always, x-owner: shop, labels: [a], shm_size: 1g }
  b: { image: b, restart: always, labels: [b], logging: { driver: syslog }, pull_policy: always }
  c: { image: c, extra_hosts: { x: [192.0.2.7, '::1'] }, volumes: ['v:/v', '/dev/null:/etc/a.conf:ro'] }
volumes: { v: { external: false } }";
    let result = attempt(
        &[input(text)],
        &Options {
            strict: true,
            ..options()
        },
        &[],
    )
    .unwrap();
    let line = "note: left out, without effect on how the application runs: labels, logging, pull_policy, shm_size, x-owner";
    assert_eq!(summary(&result.notes), [line]);
}
