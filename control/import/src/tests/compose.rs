use super::*;

#[test]
fn a_project_keeps_its_programs_names_ports_and_start_order() {
    let result = converted(
        r#"x-base: &base { image: app, restart: always }
services:
  my_web:
    <<: *base
    command: serve --title "a b" '' #1
    ports: ["8080:80", "8081:80", "53-54:53-54/udp", "127.0.0.1:9:9"]
    depends_on: { db: { condition: service_healthy }, init: { condition: service_completed_successfully } }
    links: ["db:sql"]
    cap_add: [NET_ADMIN]
    mem_reservation: 1.5g
  db:
    image: db
    container_name: store
    expose: [5432]
    healthcheck: { test: ping $$HOST, interval: 1m30s, timeout: 500ms, start_period: 10m }
    stop_signal: int
    deploy: { resources: { limits: { cpus: .5, memory: 512MB } } }
  init: { image: app, entrypoint: [], command: [migrate] }
  debug: { build: ., profiles: [debug] }
"#,
        &[],
    );
    result.assert_spec(
        r#"
  links: all
  services:
    - name: my-web
      aliases: [my_web]
      image: app
      args: [serve, --title, a b, ""]
      anyPort: true
      keepImageVolumes: true
      ports:
        - { name: tcp-80, port: 80, publish: { port: 8080, local: preferred }, readiness: false }
        - { name: udp-53, port: 53, protocol: UDP, publish: { port: 53, local: preferred } }
        - { name: udp-54, port: 54, protocol: UDP, publish: { port: 54, local: preferred } }
        - { name: tcp-9, port: 9, publish: { hostIP: 127.0.0.1, local: preferred }, readiness: false }
        - { name: tcp-8081, port: 8081, targetPort: 80, publish: { port: 8081, local: preferred }, readiness: false }
      dependsOn: [{ service: db, condition: ready }, { service: init, condition: completed }]
      requests: { memory: 1536Mi }
      limits: { memory: none }
      securityContext: { capabilities: { add: [NET_ADMIN] } }
    - name: db
      aliases: [store, sql]
      image: db
      anyPort: true
      keepImageVolumes: true
      ports: [{ name: tcp-5432, port: 5432 }]
      readiness: { exec: { command: [/bin/sh, -c, ping $HOST] }, periodSeconds: 90 }
      startupSeconds: 870
      failOpen: true
      mayComplete: true
      maxRestarts: 0
      stopSignal: SIGINT
      limits: { cpu: 500m, memory: 512Mi }
    - { name: init, image: app, entrypoint: [migrate], restart: never, anyPort: true }"#,
    );
    assert_eq!(result.losses(), "15 changed timeout");
}

#[test]
fn variables_come_from_the_shell_then_dotenv_and_environment_beats_env_file() {
    let host = [
        ("$TAG", "shell"),
        (
            ".env",
            "\u{feff}TAG=file\r\n# no\r\nexport EMPTY= # nothing\r\nX = x # a comment\r\n",
        ),
        ("a.env", "A=lost\nF='$X\n#'\nG=\"$X\\n\\$\" # c\nH=${A}#1"),
    ];
    converted("services:
  a:
    image: a:$TAG
    env_file: [a.env, { path: no.env, required: false }]
    environment: ['A=${EMPTY:-${X}=}', 'B=${EMPTY-b}$NO', 'C=${X:+c}${NO+d}', 'D=$$X $1 ${COMPOSE_PROJECT_NAME}', X, NO]", &host).assert_spec(r#"
  links: all
  services:
    - { name: a, image: "a:shell", anyPort: true, keepImageVolumes: true, mayComplete: true, maxRestarts: 0, unsetEnv: ['NO'], env: { A: x=, B: "", C: c, D: $X $1 shop, F: "$X\n#", G: "x\n$", H: "lost#1", X: x } }"#);
}

#[test]
fn overrides_extends_and_includes_merge_as_in_compose() {
    let host = [
        (
            "lib/base.yaml",
            "services: { base: { image: base, env_file: a.env, user: u } }",
        ),
        ("lib/a.env", "E=e"),
        ("lib/more.yaml", "services: { b: { image: $B } }"),
        ("lib/.env", "B=b"),
    ];
    let first = input("include: [lib/more.yaml]
services:
  a: { extends: { file: lib/base.yaml, service: base }, command: [x], environment: [A=1, B=1], expose: [1/udp], ports: [80], volumes: ['v:/d'] }");
    let second = Input { name: "override".to_owned(), ..input("services:
  a: { command: [y], environment: { B: 2 }, expose: [2/udp], ports: !override [], user: !reset null, volumes: ['w:/d'], ipc: host }") };
    let result = attempt(&[first, second], &options(), &host).unwrap();
    result.assert_spec(
        "
  links: all
  services:
    - { name: b, image: b, anyPort: true, keepImageVolumes: true, mayComplete: true, maxRestarts: 0 }
    - name: a
      image: base
      args: [y]
      anyPort: true
      keepImageVolumes: true
      mayComplete: true
      maxRestarts: 0
      env: { A: 1, B: 2, E: e }
      ports: [{ name: udp-1, port: 1, protocol: UDP }, { name: udp-2, port: 2, protocol: UDP }]
      volumes: [{ name: w, mountPath: /d, claimName: w }]",
    );
    assert!(
        summary(&result.notes)
            .pop()
            .unwrap()
            .starts_with("dropped: override:2: services.a.ipc: ")
    );
}

#[test]
fn the_projects_files_travel_in_the_goal_and_its_secrets_beside_it() {
    let host = [
        ("conf/a.sh", "a"),
        ("conf/logo", "\0"),
        ("conf/pw", "hunter2"),
        ("tls.pem", "PRIVATE KEY-----"),
    ];
    let result = converted(
        "services:
  a:
    image: a
    volumes:
      - ./conf:/conf:ro
      - ./data:/data
      - ./tls.pem:/key:ro
      - /srv/media:/media
      - /var/run/docker.sock:/var/run/docker.sock
      - ./gone.conf:/gone.conf
    secrets: [pw, { source: token, target: /token }]
    configs: [{ source: motd, mode: 0440 }]
secrets: { pw: { file: conf/pw }, token: { external: true } }
configs: { motd: { content: hello } }",
        &host,
    );
    result.assert_spec("
  links: all
  services:
    - name: a
      image: a
      anyPort: true
      keepImageVolumes: true
      mayComplete: true
      maxRestarts: 0
      volumes:
        - { name: conf, mountPath: /conf, emptyDir: {} }
        - { name: data, mountPath: /data, claimName: dir-data }
        - { name: media, mountPath: /media, hostPath: /srv/media, shared: false, create: true }
      files: [{ path: /conf/a.sh, content: a, mode: '0755' }, { path: /motd, content: hello, mode: '0440' }]
      secrets:
        - { name: shop-a-conf-pw, path: /conf/pw }
        - { name: shop-a-key, path: /key }
        - { name: shop-pw, path: /run/secrets/pw }
        - { name: token, path: /token }");
    assert_eq!(
        result.secret_values(),
        [
            "shop-a-conf-pw=hunter2",
            "shop-a-key=PRIVATE KEY-----",
            "shop-pw=hunter2"
        ]
    );
    assert_eq!(
        result.losses(),
        "5 dropped volumes[0], 9 dropped volumes[4], 10 dropped volumes[5]"
    );
}

#[test]
fn only_services_that_share_a_network_may_call_each_other() {
    let result = converted(
        "services:
  a: { image: a }
  b: { image: a, networks: [default, back] }
  c: { image: a, networks: [back] }
networks: { back: { internal: true } }",
        &[],
    );
    let application = result.application();
    let links: Vec<_> = application
        .links
        .iter()
        .map(|it| format!("{}{}", it.from, it.to.service))
        .collect();
    assert_eq!(links, ["aa", "ab", "ba", "bb", "bc", "cb", "cc"]);
    let egress: Vec<_> = application
        .services
        .values()
        .map(|it| it.runtime.egress.is_host())
        .collect();
    assert_eq!(egress, [true, true, false]);
}

#[test]
fn a_refusal_names_the_field_and_the_way_out() {
    for (service, cause) in [
        (
            "build: .",
            "f:2: services.a.build: only weft apply builds images",
        ),
        (
            "image: '${TAG:?pick one}'",
            "TAG is required (pick one): set it",
        ),
        ("image: '${'", "$$ for a dollar"),
        (
            "image: A B",
            "f:2: services.a: in the converted goal file, image",
        ),
        ("image: a, image: b", "twice"),
        ("image: a, env_file: no.env", "failed to read no.env"),
        ("image: a, depends_on: [b]", "no service \"b\""),
        ("image: a, depends_on: [a]", "cycle"),
        ("extends: a", "cycle"),
        ("image: a, ports: 80", "is not a list"),
        ("image: a, secrets: [s]", "do not define s"),
        ("image: a }\n  A: { image: a", "like the one at f:2"),
    ] {
        assert_refused(&format!("services:\n  a: {{ {service} }}"), cause);
    }
}

#[test]
fn a_variable_may_have_dots_and_hyphens() {
    let file = "services: { a: { image: a, environment: [discovery.seed-hosts=b] } }";
    let (_, service) = converted(file, &[])
        .application()
        .services
        .pop_first()
        .unwrap();
    assert_eq!(service.env["discovery.seed-hosts"], "b");
}

#[test]
fn a_writable_folder_is_persistent_and_takes_no_other_volumes_name() {
    let host = [("conf/a", "a"), ("data/db", "\0"), ("db/db", "\0")];
    let mounts = "./conf:/a, ./data:/b, ./db:/c, db:/d, ./a.org:/e, /srv/a.org:/f";
    let text = format!("services: {{ a: {{ image: a, volumes: [{mounts}] }} }}");
    converted(&text, &host).assert_spec(&format!(
        "
  links: all
  services:
    - name: a
      image: a
      anyPort: true
      keepImageVolumes: true
      mayComplete: true
      maxRestarts: 0
      volumes:
        - {{ name: db, mountPath: /d, claimName: db }}
        - {{ name: host-srv-a-org, mountPath: /f, hostPath: /srv/a.org, shared: false, create: true }}
        - {{ name: conf, mountPath: /a }}
        - {{ name: data, mountPath: /b }}
        - {{ name: db-{:08x}, mountPath: /c }}
        - {{ name: a-org, mountPath: /e, claimName: dir-a-org-8fa18d90 }}
      files: [{{ path: /a/.weft-nocopy, content: '' }}, {{ path: /a/a, content: a }}]",
        names::hash("/c")
    ));
}

#[test]
fn a_single_file_for_data_is_refused_unless_it_is_read_only() {
    let host = [("app.db", "\0"), ("acme.json", "")];
    for source in ["./app.db", "./acme.json"] {
        for mode in ["rw", "ro"] {
            let text =
                format!("services: {{ a: {{ image: a, volumes: ['{source}:/a.db:{mode}'] }} }}");
            let result = attempt(&[input(&text)], &options(), &host);
            assert_eq!(result.is_ok(), mode == "ro", "{text}");
        }
    }
}

#[test]
fn a_containers_default_name_is_an_alias_if_a_setting_has_it() {
    let file =
        "services: { a: { image: a, environment: ['DB=tcp://shop-db-1:5432'] }, db: { image: a } }";
    let services = converted(file, &[]).application().services;
    let aliases = Vec::from_iter(services.values().flat_map(|it| &it.aliases));
    assert_eq!(aliases, ["shop-db-1"]);
}
