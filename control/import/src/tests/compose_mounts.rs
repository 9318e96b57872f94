//! A Compose project's folders, shared volumes and builds, as `weft apply` converts them.

use super::*;

const HOST: [(&str, &str); 9] = [
    ("conf/a.conf", "a"),
    ("db/ibdata1", "\0"),
    ("html/logo.png", "\0"),
    ("site/index.php", "a"),
    ("site/media/a.txt", "a"),
    ("acme.json", ""),
    ("keyfile", "k"),
    ("geo.mmdb", "\0"),
    ("$TOKEN", "t"),
];

fn applied(services: &str) -> Result<Conversion, Refused> {
    let options = Options {
        uploads: Uploads::Preferred,
        allow_losses: false,
        ..options()
    };
    attempt(&[input(&format!("services:\n{services}"))], &options, &HOST)
}

/// Compares the volumes of the services `a`, `b` and so on, which have these mounts.
#[track_caller]
fn assert_volumes(services: &[(&str, &str)]) {
    let (mut source, mut spec) = (String::new(), "\n  links: all\n  services:".to_owned());
    for (name, (mounts, volumes)) in ('a'..).zip(services) {
        source += &format!("  {name}: {{ image: a, restart: always, volumes: [{mounts}] }}\n");
        spec += &format!(
            "\n    - {{ name: {name}, image: a, anyPort: true, keepImageVolumes: true, volumes: [{volumes}] }}"
        );
    }
    let result = applied(&source).unwrap();
    result.assert_spec(&spec);
    assert_eq!(result.losses(), "");
}

#[test]
fn folders_and_files_that_a_goal_cannot_hold_are_uploaded() {
    assert_volumes(&[
        (
            "./db:/db",
            "{ name: db, mountPath: /db, claimName: dir-db, upload: /shop/db }",
        ),
        (
            "./conf:/c",
            "{ name: conf, mountPath: /c, claimName: dir-conf, upload: /shop/conf }",
        ),
        (
            "'./html:/h:ro'",
            "{ name: html, mountPath: /h, emptyDir: {}, readOnly: true, upload: /shop/html }",
        ),
        (
            "./acme.json:/a",
            "{ name: acme-json, mountPath: /a, claimName: dir-acme-json-7edf90ad, upload: /shop/acme.json, subPath: acme.json }",
        ),
        (
            "'./geo.mmdb:/g:ro'",
            "{ name: geo-mmdb, mountPath: /g, emptyDir: {}, readOnly: true, upload: /shop/geo.mmdb, subPath: geo.mmdb }",
        ),
        (
            "./new:/n",
            "{ name: new, mountPath: /n, claimName: dir-new }",
        ),
    ]);
}

#[test]
fn services_see_each_others_writes_to_a_volume_or_a_folder() {
    assert_volumes(&[
        ("v:/v", "{ name: v, mountPath: /v, claimName: v }"),
        (
            "'v:/w:ro'",
            "{ name: v, mountPath: /w, claimName: v, readOnly: true }",
        ),
        (
            "./site:/s",
            "{ name: site, mountPath: /s, claimName: dir-site, upload: /shop/site }",
        ),
        (
            "'./site/media:/m:ro'",
            "{ name: site-media, mountPath: /m, claimName: dir-site, upload: /shop/site, subPath: media, readOnly: true }",
        ),
    ]);
    let media = "claimName: dir-site-media-d8144771, upload: /shop/site/media";
    assert_volumes(&[
        (
            "./site/media:/m",
            &format!("{{ name: site-media, mountPath: /m, {media} }}"),
        ),
        (
            "'./site:/s:ro'",
            &format!(
                "{{ name: site, mountPath: /s, emptyDir: {{}}, readOnly: true, upload: /shop/site }}, {{ name: s-media, mountPath: /s/media, readOnly: true, {media} }}"
            ),
        ),
    ]);
}

#[test]
fn a_hosts_folder_is_created_and_ties_those_that_share_it() {
    assert_volumes(&[
        (
            "/srv/m:/m",
            "{ name: m, mountPath: /m, hostPath: /srv/m, create: true, claimName: host-srv-m-2981fe39 }",
        ),
        (
            "'/srv/m/tv:/m:ro'",
            "{ name: m, mountPath: /m, hostPath: /srv/m/tv, create: true, claimName: host-srv-m-2981fe39, readOnly: true }",
        ),
        (
            "/srv/own:/m",
            "{ name: m, mountPath: /m, hostPath: /srv/own, create: true, shared: false }",
        ),
        (
            "'/:/m:ro'",
            "{ name: m, mountPath: /m, hostPath: /, readOnly: true }",
        ),
    ]);
}

#[test]
fn uploads_change_the_name_of_no_volume() {
    let text = "services: { a: { image: a, volumes: ['./conf:/a', './db:/c', 'db:/d', './html:/e:ro', 'html:/f', './acme.json:/g:ro', './new:/h', 'e:/i'] } }";
    let names = |uploads| {
        let result = attempt(
            &[input(text)],
            &Options {
                uploads,
                ..options()
            },
            &HOST,
        )
        .unwrap();
        let (_, service) = result.application().services.pop_first().unwrap();
        Vec::from_iter(
            service
                .runtime
                .local_volumes()
                .map(|it| (it.name.clone(), it.mount_path.clone())),
        )
    };
    assert_eq!(names(Uploads::Preferred), names(Uploads::Never));
}

#[test]
fn a_missing_file_is_refused() {
    let error = applied("  a: { image: a, volumes: ['./a.conf:/a.conf'] }").unwrap_err();
    assert!(
        error.to_string().contains("./a.conf does not exist"),
        "{error}"
    );
}

#[test]
fn an_image_is_built_unless_a_registry_may_have_it() {
    let result = applied(
        "  a: { build: . }
  b: { image: own, build: { context: ./b, dockerfile: x/File, target: t, args: [A=1, TOKEN, UNSET] } }
  c: { image: org/c, build: . }",
    )
    .unwrap();
    let builds = result
        .builds
        .iter()
        .map(|it| format!("{} {}", it.image, it.arguments.join(" ")));
    assert_eq!(
        Vec::from_iter(builds),
        [
            "shop-a /shop",
            "own --file=/shop/b/x/File --target=t --build-arg=A=1 --build-arg=TOKEN=t /shop/b"
        ]
    );
    assert_eq!(result.losses(), "");
}

#[test]
fn a_claim_is_called_after_its_own_path_alone() {
    let claim = |mounts: &str| {
        let result = applied(&format!("  a: {{ image: a, volumes: [{mounts}] }}")).unwrap();
        let (_, mut service) = result.application().services.pop_first().unwrap();
        service.runtime.volumes.pop().unwrap().claim_name.unwrap()
    };
    assert_eq!(claim("../data:/b"), claim("./data:/a, ../data:/b"));
    let all =
        ["./data", "../data", "./Data", "dir-data", "data"].map(|it| claim(&format!("{it}:/a")));
    assert_eq!(BTreeSet::from(all).len(), 5);
}

#[test]
fn a_folder_within_anothers_is_shared_before_it_exists() {
    let inner = "claimName: dir-a-b-8c78c84d";
    assert_volumes(&[
        (
            "./a/b:/b",
            &format!("{{ name: a-b, mountPath: /b, {inner} }}"),
        ),
        (
            "./a:/x",
            &format!(
                "{{ name: a, mountPath: /x, claimName: dir-a }}, {{ name: x-b, mountPath: /x/b, {inner} }}"
            ),
        ),
    ]);
}

#[test]
fn a_reader_sees_the_writes_to_a_file_and_a_service_its_own_through_another_mount() {
    let file = "claimName: dir-acme-json-7edf90ad, upload: /shop/acme.json, subPath: acme.json";
    assert_volumes(&[
        (
            "./acme.json:/a",
            &format!("{{ name: acme-json, mountPath: /a, {file} }}"),
        ),
        (
            "'./acme.json:/a:ro'",
            &format!("{{ name: acme-json, mountPath: /a, readOnly: true, {file} }}"),
        ),
        (
            "./d:/d, './d/out:/o:ro'",
            "{ name: d, mountPath: /d, claimName: dir-d }, { name: d-out, mountPath: /o, claimName: dir-d, subPath: out, readOnly: true }",
        ),
    ]);
}

#[test]
fn a_file_that_only_its_owner_may_read_keeps_that_owner() {
    assert_volumes(&[(
        "'./keyfile:/k:ro'",
        "{ name: keyfile, mountPath: /k, emptyDir: {}, readOnly: true, upload: /shop/keyfile, subPath: keyfile }",
    )]);
}
