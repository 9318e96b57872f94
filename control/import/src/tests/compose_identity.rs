//! The names of a Compose project, its volumes and its networks, and the services that run on.

use super::*;
use crate::Deployed;

const FILE: &str = "services: { db: { image: a } }";

fn at(path: &str) -> (Input, Options) {
    let path = Path::new(path);
    let options = Options {
        path: Some(path.into()),
        uploads: Uploads::Always,
        ..Options::default()
    };
    let folder = path.parent().unwrap().into();
    (
        Input {
            folder,
            ..input(FILE)
        },
        options,
    )
}

#[test]
fn a_file_name_that_many_projects_have_gets_that_of_its_folder() {
    for (path, name, former, project) in [
        ("/shop/compose.yaml", "shop", None, "shop"),
        ("/shop/docker-compose.prod.yml", "shop", None, "shop"),
        ("/shop/docker/compose.yaml", "shop", None, "docker"),
        ("/My.Shop_1/compose.yaml", "my-shop-1", None, "myshop_1"),
        ("/stacks/jellyfin.yml", "jellyfin", None, "stacks"),
        (
            "/shop/production.yml",
            "shop-production",
            Some("production"),
            "shop",
        ),
        (
            "/shop/deploy/stack.yml",
            "shop-stack",
            Some("stack"),
            "deploy",
        ),
        (
            "/shop/docker-compose-prod.yml",
            "shop-prod",
            Some("docker-compose-prod"),
            "shop",
        ),
        (
            "/shop/arm.compose.yml",
            "shop-arm",
            Some("arm-compose"),
            "shop",
        ),
    ] {
        let (input, mut options) = at(path);
        let inputs = [input];
        let found = identify(&inputs, &options, &FakeHost(&[])).unwrap();
        let found_former = found.former.map(|it| it.name.to_string());
        assert_eq!(
            (
                found.application.name.as_str(),
                found_former.as_deref(),
                &*found.project
            ),
            (name, former, project)
        );
        options.deployed.has_former_name = true;
        let kept = attempt(&inputs, &options, &[]).unwrap().application();
        assert_eq!(kept.name.name.as_str(), former.unwrap_or(name));
    }
}

#[test]
fn only_projects_that_docker_would_merge_by_accident_get_another_default_network() {
    for (path, network) in [
        ("/my_shop/production.yml", "my_shop_default"),
        ("/shop/docker/compose.yaml", "shop_default"),
    ] {
        let (input, options) = at(path);
        let mut goal = attempt(&[input], &options, &[]).unwrap().application();
        let (_, db) = goal.services.pop_first().unwrap();
        assert_eq!(Vec::from_iter(db.networks.keys()), [network]);
    }
}

#[test]
fn compose_file_comes_from_the_shell_or_from_dotenv() {
    let files = |host| compose_files(Path::new("/shop"), &FakeHost(host));
    assert_eq!(files(&[]), [""; 0].map(PathBuf::from));
    assert_eq!(
        files(&[(".env", "COMPOSE_FILE=a.yml:b/c.yml")]),
        ["a.yml", "b/c.yml"].map(PathBuf::from)
    );
    let host = [
        (".env", "COMPOSE_FILE=a.yml\nCOMPOSE_PATH_SEPARATOR=;"),
        ("$COMPOSE_FILE", "x;y"),
    ];
    assert_eq!(files(&host), ["x", "y"].map(PathBuf::from));
}

#[test]
fn a_volumes_name_says_which_data_it_is() {
    let claim = |key: &str, declared: &str| {
        let text = format!(
            "services: {{ a: {{ image: a, volumes: ['{key}:/d'] }} }}\nvolumes: {{ {key}: {declared} }}"
        );
        let (_, mut service) = converted(&text, &[])
            .application()
            .services
            .pop_first()
            .unwrap();
        service.runtime.volumes.remove(0).claim_name.unwrap()
    };
    assert_eq!(claim("a", "{ name: live }"), claim("b", "{ name: live }"));
    assert_eq!(claim("a", "{ name: shop_a }"), claim("a", "{}"));
    let all = ["{}", "{ name: a }", "{ name: live }", "{ name: trial }"];
    assert_eq!(BTreeSet::from(all.map(|it| claim("a", it))).len(), 4);
}

/// The refusal of a service that mounts the volume `data`, if there is one.
fn refusal(declared: &str, deployed: Deployed) -> Option<String> {
    let text = format!(
        "services: {{ a: {{ image: a, volumes: ['data:/d'] }} }}\nvolumes: {{ data: {declared} }}"
    );
    let options = Options {
        allow_losses: false,
        deployed,
        ..options()
    };
    let refused = attempt(&[input(&text)], &options, &[]).err()?;
    Some(refused.to_string())
}

#[test]
fn a_volume_does_not_start_empty_because_its_project_has_another_name_now() {
    let earlier = || Deployed {
        project: Some("old".to_owned()),
        ..Deployed::default()
    };
    let error = refusal("{ name: old_data }", earlier()).unwrap();
    assert!(error.contains("COMPOSE_PROJECT_NAME=old"), "{error}");
    for declared in ["{}", "{ name: live }"] {
        assert_eq!(refusal(declared, earlier()), None);
    }
}

#[test]
fn a_new_volume_that_docker_would_share_with_another_project_is_refused() {
    let beside_blog = |lacks_project| Deployed {
        foreign_claims: vec![(
            "blog".to_owned(),
            "data".parse().unwrap(),
            "default/blog".parse().unwrap(),
        )],
        lacks_project,
        ..Deployed::default()
    };
    let error = refusal("{ name: blog_data }", beside_blog(false)).unwrap();
    assert!(error.contains("default/blog has the volume"), "{error}");
    assert_eq!(refusal("{ name: blog_data }", beside_blog(true)), None);
    assert_eq!(refusal("{}", beside_blog(false)), None);
}

#[test]
fn networks_have_dockers_names_and_their_own_aliases() {
    let result = converted(
        "services:
  a: { image: a, networks: { default: { aliases: [Members] }, front: {}, named: {}, old: {} } }
  b: { image: a, networks: { default: { aliases: [members] } } }
networks: { front: { external: true }, named: { name: proxy }, old: { external: { name: legacy } } }",
        &[],
    );
    let services = result.application().services.into_values();
    assert_eq!(
        Vec::from_iter(services.map(|it| format!("{:?}", it.networks))),
        [
            r#"{"front": [], "legacy": [], "proxy": [], "shop_default": ["members"]}"#,
            r#"{"shop_default": ["members"]}"#
        ]
    );
    assert_eq!(result.losses(), "");
}

#[test]
fn a_service_without_its_profile_runs_on_unchanged() {
    let file = |tag| {
        input(&format!(
            "services: {{ a: {{ image: 'a:{tag}' }}, b: {{ image: 'b:{tag}', profiles: [ops], depends_on: [c], links: ['a:front'] }}, c: {{ image: c, profiles: [ops] }} }}"
        ))
    };
    let mut options = options();
    let mut first = attempt(&[file(1)], &options, &[("$COMPOSE_PROFILES", "ops")])
        .unwrap()
        .application();
    first.services.pop_last();
    options.deployed.running = first.services;
    let second = attempt(&[file(2)], &options, &[]).unwrap().application();
    assert!(second.links_all());
    assert_eq!(second.services.values().next().unwrap().aliases, ["front"]);
    let images = second.services.into_values().filter_map(|it| it.image);
    assert_eq!(Vec::from_iter(images), ["a:2", "b:1"]);
    assert_refused(
        "services: { a: { image: a, profiles: [ops] } }",
        "set COMPOSE_PROFILES",
    );
}

#[test]
fn a_service_that_runs_on_from_an_earlier_import_gets_its_volumes_new_claim() {
    let file = |declared| {
        input(&format!(
            "services: {{ a: {{ image: a, volumes: ['v:/v'] }}, b: {{ image: b, profiles: [ops], volumes: ['v:/v'] }} }}\nvolumes: {{ v: {declared} }}"
        ))
    };
    let mut options = options();
    let first = attempt(&[file("{}")], &options, &[("$COMPOSE_PROFILES", "ops")]).unwrap();
    (options.deployed.running, options.deployed.lacks_project) =
        (first.application().services, true);
    let second = attempt(&[file("{ name: live }")], &options, &[])
        .unwrap()
        .application();
    let claims = second
        .services
        .values()
        .map(|it| &it.runtime.volumes[0].claim_name);
    assert_eq!(BTreeSet::from_iter(claims).len(), 1);
}

#[test]
fn a_link_alias_that_would_lead_to_another_service_is_refused() {
    let text = "services: { db: { image: a }, trial: { image: a }, web: { image: a, links: ['trial:db'] } }";
    let options = Options {
        allow_losses: false,
        ..options()
    };
    let refused = attempt(&[input(text)], &options, &[]).map(|it| it.goal);
    let error = refused.unwrap_err().to_string();
    assert!(error.contains("would lead to the service db"), "{error}");
}
