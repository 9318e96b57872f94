//! Pulls that succeed.

use ruzstd::encoding::{CompressionLevel, compress_to_vec};
use weft_image::{Config, ErrorKind, host_architecture};
use weft_testkit::image::{Layer, OTHER_ARCHITECTURE};

use crate::{
    Host, assert_fails, finish,
    mock::{Fault, Mock},
    pinned, read, request, wait_for,
};

#[test]
fn layers_of_each_compression_arrive_topmost_first_with_the_configuration() {
    let (host, registry) = (Host::new(), Mock::start());
    let mut zstd = Layer::file("name", "zstd");
    zstd.blob = compress_to_vec(&zstd.blob[..], CompressionLevel::Fastest);
    let plain = Layer::file("name", "plain");
    let layers = [
        plain.clone(),
        Layer::file("name", "gzip").gzipped(),
        plain,
        zstd,
    ];
    let image = host.pull(&registry.push("1", &layers)).unwrap();

    let names = image
        .layers
        .iter()
        .map(|it| image.layer_dir.join(it).join("name"));
    let names: Vec<_> = names.flat_map(std::fs::read_to_string).collect();
    assert_eq!(names, ["zstd", "plain", "gzip"]);
    let expected = Config {
        entrypoint: vec!["/entry".into()],
        cmd: Vec::new(),
        env: vec!["A=1".into()],
        user: "web".into(),
        working_dir: "/srv".into(),
        stop_signal: "SIGQUIT".into(),
        volumes: vec!["/data".into()],
        healthcheck: None,
    };
    assert_eq!(image.config, expected);
    assert!(host.entries("downloads").is_empty() && host.entries("tmp").is_empty());
}

#[test]
fn an_index_gives_this_hosts_platform_and_its_own_digest() {
    let (host, registry) = (Host::new(), Mock::start());
    let architectures = [OTHER_ARCHITECTURE, host_architecture()];
    let index = registry.state().content.index(&architectures);
    let image = host.pull(&registry.tag("1", |_| index.clone())).unwrap();
    assert_eq!(read(&image, "arch"), host_architecture().as_bytes());
    assert_eq!(image.resolved.digest, index["digest"]);
    let expected = architectures.map(String::from).into();
    assert_eq!(image.resolved.architectures, expected);
}

#[test]
fn an_index_is_trusted_over_a_cross_built_configuration() {
    let (host, registry) = (Host::new(), Mock::start());
    let request = registry.tag("1", |content| {
        let mut entry = content.image(OTHER_ARCHITECTURE, &[Layer::file("a", "b")]);
        entry["platform"] = serde_json::json!({"os": "linux", "architecture": host_architecture()});
        content.add(
            serde_json::json!({"schemaVersion": 2, "manifests": [entry]})
                .to_string()
                .as_bytes(),
        )
    });
    assert_eq!(read(&host.pull(&request).unwrap(), "a"), b"b");
}

#[test]
fn a_tag_follows_the_registry_and_a_pinned_digest_does_not() {
    let (host, registry) = (Host::new(), Mock::start());
    let base = Layer::file("base", "");
    let tag = registry.push("1", &[base.clone(), Layer::file("version", "old")]);
    let old = host.pull(&tag).unwrap();
    registry.push("1", &[base.clone(), Layer::file("version", "new")]);
    assert_eq!(host.store.acquire("pod", &tag), Ok(None));
    assert_eq!(read(&host.pull(&tag).unwrap(), "version"), b"new");
    assert_eq!(registry.offsets(&base.digest()).len(), 1);

    let pin = pinned(&tag, &old);
    assert_eq!(read(&Host::new().pull(&pin).unwrap(), "version"), b"old");
    let by_digest = request(&format!("{}@{}", tag.image, old.resolved.digest));
    assert_eq!(host.store.acquire("pod", &by_digest), Ok(Some(old.clone())));
    assert_eq!(host.store.acquire("pod", &pin), Ok(Some(old)));
}

#[test]
fn a_stored_tag_serves_through_an_outage_but_not_after_its_deletion() {
    let (host, registry) = (Host::new(), Mock::start());
    let tag = registry.push("1", &[Layer::file("a", "")]);
    let mut image = host.pull(&tag).unwrap();
    assert!(!std::mem::replace(&mut image.resolved.is_stale, true));
    for status in [429, 503] {
        registry.inject("manifests", Fault::Status(status));
        assert_eq!(host.pull(&tag).as_ref(), Ok(&image));
    }
    registry.inject("manifests", Fault::Status(404));
    assert_fails(host.pull(&tag), ErrorKind::NotFound, "does not have it");
    registry.state().is_down = true;
    assert_eq!(host.pull(&tag), Ok(image));
}

#[test]
fn a_rate_limit_is_waited_out_and_shown() {
    let (host, registry) = (Host::new(), Mock::start());
    let layer = Layer::file("a", "");
    let tag = registry.push("1", std::slice::from_ref(&layer));
    registry.inject("manifests", Fault::Status(429));
    registry.inject(&layer.digest(), Fault::Status(429));
    assert!(host.pull(&tag).is_ok());

    let limited = registry.push("2", &[]);
    (0..8).for_each(|_| registry.inject("manifests/2", Fault::Status(429)));
    let mut pull = host.start("pod", &limited);
    let status = wait_for(|| Some(pull.poll()).filter(|it| it.progress.contains("waiting")));
    assert!(status.progress.contains("limits the rate"), "{status:?}");
    assert_eq!(status.outcome, None);
}

#[test]
fn two_pulls_of_one_layer_fetch_it_once() {
    let (host, registry) = (Host::new(), Mock::start());
    let shared = Layer::file("shared", vec![1; 3_000_000]);
    let tags = ["1", "2"].map(|tag| registry.push(tag, &[shared.clone(), Layer::file("tag", tag)]));
    registry.inject(&shared.digest(), Fault::Stall(2_500_000));
    let first = host.start("first", &tags[0]);
    wait_for(|| (host.downloaded_bytes() >= 2_500_000).then_some(()));
    let mut waiting = ["second", "third"].map(|holder| host.start(holder, &tags[1]));
    for pull in &mut waiting {
        let status = wait_for(|| Some(pull.poll()).filter(|it| it.progress.contains(" of ")));
        assert!(status.progress.ends_with("2 MB of 3 MB"), "{status:?}");
        assert!(status.resolved.is_some());
    }
    drop(first);
    for pull in waiting {
        let image = finish(pull).outcome.unwrap().unwrap();
        assert_eq!(read(&image, "shared").len(), 3_000_000);
    }
    assert_eq!(registry.offsets(&shared.digest()), [0, 2_500_000]);
}
