//! Logins, mirrors, authorities and proxies.

use std::fs;

use serde_json::json;
use weft_image::{ErrorKind, login_config};
use weft_testkit::image::Layer;

use crate::{
    Host, assert_fails,
    mock::{Auth, Fault, IDENTITY_TOKEN, LOGIN, Mock},
    pinned, request, wait_for, with_secrets,
};

fn trust(host: &mut Host, authority: &str) {
    let path = host.dir.path().join("ca.pem");
    fs::write(&path, authority).unwrap();
    host.settings.ca_files.push(path);
}

#[test]
fn a_pull_waits_for_as_long_as_the_registry_asks() {
    for (auth, target) in [
        (Auth::Basic, "manifests"),
        (Auth::Token, "manifests"),
        (Auth::Token, "blobs"),
    ] {
        let (host, registry) = (Host::new(), Mock::start());
        registry.state().auth = auth;
        let tag = with_secrets(&registry.push("1", &[]), &[LOGIN]);
        (0..2).for_each(|_| registry.inject(target, Fault::RetryAfter(120)));
        let mut pull = host.start("pod", &tag);
        let seconds: u64 = wait_for(|| {
            let progress = pull.poll().progress;
            progress
                .split_once("waiting ")?
                .1
                .split_once(' ')?
                .0
                .parse()
                .ok()
        });
        assert!((110..=180).contains(&seconds), "{target}: {seconds}");
    }
}

#[test]
fn password_and_token_registries_want_the_right_login() {
    for auth in [Auth::Basic, Auth::Token] {
        let (host, registry) = (Host::new(), Mock::start());
        registry.state().auth = auth;
        let tag = registry.push("1", &[Layer::file("a", "")]);
        assert_fails(host.pull(&tag), ErrorKind::Denied, "imagePullSecrets");
        let wrong = host.pull(&with_secrets(&tag, &["ada:wrong"]));
        assert_fails(wrong, ErrorKind::Denied, "refuses the login of pull secret");
        host.assert_empty();

        let (user, password) = LOGIN.split_once(':').unwrap();
        let file = login_config(&registry.address, user, password).unwrap();
        let second_is_right = with_secrets(&tag, &["ada:wrong", &file]);
        host.pull(&second_is_right).unwrap();
    }
}

#[test]
fn a_stored_private_image_needs_a_login_that_was_accepted() {
    let (host, registry) = (Host::new(), Mock::start());
    registry.state().auth = Auth::Basic;
    let tag = registry.push("1", &[Layer::file("a", "")]);
    let image = host.pull(&with_secrets(&tag, &[LOGIN])).unwrap();
    let pin = pinned(&tag, &image);
    assert_fails(host.pull(&pin), ErrorKind::Denied, "wants a login");

    registry.state().is_down = true;
    for secrets in [&[][..], &["ada:wrong"]] {
        let acquired = host.store.acquire("other", &with_secrets(&pin, secrets));
        assert_eq!(acquired, Ok(None));
        let fallback = host.pull(&with_secrets(&tag, secrets));
        assert_fails(fallback, ErrorKind::Unreachable, "is unreachable");
    }
    let acquired = host.store.acquire("other", &with_secrets(&pin, &[LOGIN]));
    assert_eq!(acquired, Ok(Some(image)));
}

#[test]
fn a_mirror_comes_first_and_gets_no_login() {
    let (mut host, registry) = (Host::new(), Mock::start());
    let (dead, mirror, locked) = (Mock::start(), Mock::start(), Mock::start());
    dead.state().is_down = true;
    locked.state().auth = Auth::Token;
    registry.state().auth = Auth::Basic;
    let urls = [&dead, &locked, &mirror].map(|it| format!("http://{}/cache", it.address));
    let mirrors = &mut host.settings.mirrors;
    mirrors.insert(registry.address.clone(), urls.into());

    mirror.push("1", &[]);
    host.pull(&with_secrets(&registry.push("1", &[]), &[LOGIN]))
        .unwrap();
    assert_eq!(mirror.offsets("/v2/cache/shop/web/manifests/1").len(), 1);
    assert!(registry.state().log.is_empty());

    // The mirror has the manifest but not the layer, so the image stays private.
    let layers = [Layer::file("a", "")];
    mirror.push("2", &layers);
    mirror.inject(&layers[0].digest(), Fault::Status(404));
    let tag = registry.push("2", &layers);
    let image = host.pull(&with_secrets(&tag, &[LOGIN])).unwrap();
    assert_eq!(registry.offsets(&layers[0].digest()).len(), 1);
    assert_eq!(host.store.acquire("pod", &pinned(&tag, &image)), Ok(None));

    for log in [&mirror, &locked].map(|it| it.state().log.clone()) {
        let mut sent = log.into_iter().flat_map(|it| it.authorization);
        assert!(sent.all(|it| it == "Bearer anonymous"));
    }
}

#[test]
fn a_login_for_another_registry_is_not_sent() {
    let (host, registry) = (Host::new(), Mock::start());
    registry.state().auth = Auth::Basic;
    let file = login_config("other.example", "ada", "pass:word").unwrap();
    let tag = with_secrets(&registry.push("1", &[]), &[&file]);
    assert_fails(host.pull(&tag), ErrorKind::Denied, "wants a login");
    let log = &registry.state().log;
    assert!(log.iter().all(|it| it.authorization.is_none()));
}

#[test]
fn an_own_authority_is_trusted_once_it_is_named() {
    let (mut host, registry) = (Host::new(), Mock::start());
    let authority = registry.enable_tls("127.0.0.1");
    registry.state().auth = Auth::Token;
    let tag = with_secrets(&registry.push("1", &[Layer::file("a", "")]), &[LOGIN]);
    trust(&mut host, "no certificate");
    assert_fails(host.pull(&tag), ErrorKind::Io, "ca.pem");
    let stranger = Mock::start().enable_tls("127.0.0.1");
    trust(&mut host, &stranger);
    assert_fails(host.pull(&tag), ErrorKind::Unreachable, "images.ca_files");
    trust(&mut host, &(stranger + &authority));
    host.pull(&tag).unwrap();
}

#[test]
fn a_short_name_goes_to_docker_hub_through_the_proxy() {
    let (mut host, proxy) = (Host::new(), Mock::start());
    trust(&mut host, &proxy.enable_tls("registry-1.docker.io"));
    let url = format!("http://{}", proxy.address);
    host.environment = vec![("HTTPS_PROXY", url.clone()), ("HTTP_PROXY", url)];
    proxy.push("latest", &[Layer::file("a", "")]);
    host.pull(&request("nginx")).unwrap();
    assert_eq!(proxy.state().log[0].target, "registry-1.docker.io:443");
    assert_eq!(proxy.offsets("/v2/library/nginx/manifests/latest").len(), 1);

    let local = Mock::start();
    proxy.state().is_down = true;
    host.pull(&local.push("1", &[])).unwrap();
}

#[test]
fn a_host_without_authorities_is_told_to_install_them() {
    let (mut host, registry) = (Host::new(), Mock::start());
    let nothing = host.dir.path().join("empty").display().to_string();
    host.environment = vec![("SSL_CERT_DIR", nothing)];
    let outcome = host.pull(&registry.push("1", &[]));
    assert_fails(outcome, ErrorKind::Io, "install ca-certificates");
}

#[test]
fn a_registry_may_name_its_token_server_only_for_a_repository() {
    let (host, registry) = (Host::new(), Mock::start());
    registry.state().auth = Auth::Token;
    registry.state().has_open_root = true;
    let tag = registry.push("1", &[Layer::file("a", "")]);
    host.pull(&with_secrets(&tag, &[LOGIN])).unwrap();
}

/// Makes a helper the one for `registry`, and gives it a login for `server`.
fn store_login(host: &mut Host, registry: &str, server: &str, (user, password): (&str, &str)) {
    let dir = host.dir.path();
    // A link, because a file that another thread's child still holds open for writing cannot be run.
    let script = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/tests/images/credential-helper.sh"
    );
    let link = dir.join("docker-credential-test");
    if !link.exists() {
        std::os::unix::fs::symlink(script, link).unwrap();
    }
    host.settings.credential_helpers = [(registry.to_owned(), "test".to_owned())].into();
    host.environment = vec![
        ("PATH", dir.display().to_string()),
        ("SERVER", server.to_owned()),
        ("LOGIN", user.to_owned()),
        ("PASSWORD", password.to_owned()),
    ];
}

#[test]
fn a_credential_helper_is_asked_at_each_pull() {
    let (mut host, registry) = (Host::new(), Mock::start());
    registry.state().auth = Auth::Basic;
    let (address, tag) = (&registry.address, registry.push("1", &[]));
    let mut pull = |password: &str| {
        store_login(&mut host, address, address, ("ada", password));
        host.pull(&tag)
    };
    assert_fails(pull("expired"), ErrorKind::Denied, "docker-credential-test");
    pull("pass:word").unwrap();
}

#[test]
fn a_helper_is_asked_for_docker_hub_as_docker_and_podman_name_it() {
    for server in ["https://index.docker.io/v1/", "docker.io"] {
        let (mut host, hub) = (Host::new(), Mock::start());
        trust(&mut host, &hub.enable_tls("registry-1.docker.io"));
        hub.state().auth = Auth::Basic;
        hub.push("1", &[]);
        store_login(&mut host, "docker.io", server, ("ada", "pass:word"));
        let proxy = format!("http://{}", hub.address);
        host.environment.push(("HTTPS_PROXY", proxy));
        host.pull(&request("shop/web:1")).unwrap();
    }
}

#[test]
fn an_identity_token_of_a_helper_or_a_secret_is_exchanged() {
    for has_open_root in [false, true] {
        let (mut host, registry) = (Host::new(), Mock::start());
        registry.state().auth = Auth::Token;
        registry.state().has_open_root = has_open_root;
        if has_open_root {
            trust(&mut host, &registry.enable_tls("127.0.0.1"));
        }
        let (address, tag) = (
            &registry.address,
            registry.push("1", &[Layer::file("a", "")]),
        );
        store_login(&mut host, address, address, ("<token>", "expired"));
        assert_fails(host.pull(&tag), ErrorKind::Denied, "refuses the login");
        // The user `ada` without a password.
        let entry = json!({ "auth": "YWRhOg==", "identitytoken": IDENTITY_TOKEN });
        let file = json!({ "auths": { address: entry } }).to_string();
        host.pull(&with_secrets(&tag, &[&file])).unwrap();
        store_login(&mut host, address, address, ("<token>", IDENTITY_TOKEN));
        host.pull(&registry.push("2", &[Layer::file("b", "")]))
            .unwrap();
    }
}
