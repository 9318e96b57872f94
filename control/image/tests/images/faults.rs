//! Pulls that break or fail: each gives a clear reason and leaves nothing half there.

use std::{fs, io::Write, process::Stdio};

use rustix::process::{Pid, Signal, kill_process};
use weft_image::{ErrorKind, host_architecture};
use weft_testkit::image::{Layer, OTHER_ARCHITECTURE, append_link, files};

use crate::{
    Host, assert_fails, finish,
    mock::{Fault, Mock},
    read, request, wait_for,
};

fn large_layer() -> Layer {
    Layer::file("large", Vec::from_iter((0..=250).cycle().take(500_000)))
}

#[test]
fn a_registry_that_is_down_or_lacks_the_tag_is_named() {
    let (host, registry) = (Host::new(), Mock::start());
    let tag = request(&format!("{}/shop/web:1", registry.address));
    let reason = "does not have it (manifest\\nunknown)";
    assert_fails(host.pull(&tag), ErrorKind::NotFound, reason);
    registry.state().is_down = true;
    let (image, address) = (&tag.image, &registry.address);
    let reason = format!("failed to pull {image}: registry {address} is unreachable");
    assert_fails(host.pull(&tag), ErrorKind::Unreachable, &reason);
    host.assert_empty();
}

#[test]
fn a_transfer_resumes_after_each_break_and_stall() {
    let (mut host, registry, layer) = (Host::new(), Mock::start(), large_layer());
    host.settings.timeout_seconds = 3;
    let faults = [
        Fault::Break(100),
        Fault::Stall(200),
        Fault::Break(300),
        Fault::IgnoreRange,
    ];
    for fault in faults {
        registry.inject(&layer.digest(), fault);
    }
    let image = host.pull(&registry.push("1", std::slice::from_ref(&layer)));
    assert_eq!(read(&image.unwrap(), "large").len(), 500_000);
    assert_eq!(registry.offsets(&layer.digest()), [0, 100, 300, 600]);
}

#[test]
fn a_transfer_that_does_not_advance_fails_and_keeps_its_bytes() {
    let (host, registry, layer) = (Host::new(), Mock::start(), large_layer());
    for sent in [100, 0, 0] {
        registry.inject(&layer.digest(), Fault::Break(sent));
    }
    let tag = registry.push("1", std::slice::from_ref(&layer));
    assert_fails(host.pull(&tag), ErrorKind::Unreachable, "broke off");
    assert_eq!(host.downloaded_bytes(), 100);

    // After a loss of power they may be other bytes than were written.
    let partial = fs::read_dir(&host.entries("downloads")[0]).unwrap().next();
    fs::write(partial.unwrap().unwrap().path(), [9; 100]).unwrap();
    host.pull(&tag).unwrap();
    assert_eq!(registry.offsets(&layer.digest()), [0, 100, 100, 100, 0]);
}

#[test]
fn a_killed_pull_leaves_no_image_and_the_next_resumes() {
    let (host, registry, layer) = (Host::new(), Mock::start(), large_layer());
    registry.inject(&layer.digest(), Fault::Stall(200_000));
    let tag = registry.push("1", std::slice::from_ref(&layer));
    let pull = host.start("pod", &tag);
    wait_for(|| (host.downloaded_bytes() == 200_000).then_some(()));
    let pid = Pid::from_raw(pull.id().try_into().unwrap()).unwrap();
    kill_process(pid, Signal::KILL).unwrap();
    assert_fails(finish(pull).outcome.unwrap(), ErrorKind::Io, "SIGKILL");
    assert_eq!(host.store.list(), Ok(Vec::new()));
    assert!(host.entries("layers").is_empty());

    // A kill during the unpacking leaves this.
    fs::create_dir_all(host.dir.path().join("tmp/killed/layers/fs/usr")).unwrap();
    assert_eq!(read(&host.pull(&tag).unwrap(), "large").len(), 500_000);
    assert_eq!(registry.offsets(&layer.digest()), [0, 200_000]);
    assert!(host.entries("tmp").is_empty() && host.entries("downloads").is_empty());
}

#[test]
fn a_pull_ends_with_its_parent() {
    let (mut host, registry, layer) = (Host::new(), Mock::start(), large_layer());
    host.settings.timeout_seconds = u16::MAX;
    registry.inject(&layer.digest(), Fault::Stall(100));
    let job = host.job("pod", &registry.push("1", &[layer]));
    let mut command = host.command();
    let command = command.stdin(Stdio::piped()).stdout(Stdio::null());
    let mut child = command.spawn().unwrap();
    let mut input = child.stdin.take().unwrap();
    writeln!(input, "{}", serde_json::to_string(&job).unwrap()).unwrap();
    wait_for(|| (host.downloaded_bytes() == 100).then_some(()));
    drop(input);
    wait_for(|| child.try_wait().unwrap());
    assert!(!child.wait().unwrap().success());
}

#[test]
fn a_wrong_digest_of_any_part_is_refused() {
    let registry = Mock::start();
    let index = registry.state().content.index(&[host_architecture()]);
    let tag = registry.tag("1", |_| index.clone());
    let by_digest = request(&format!(
        "{}@{}",
        tag.image,
        index["digest"].as_str().unwrap()
    ));
    let intact = registry.state().content.clone();
    // The index, the manifest, the configuration and the layer; the attestation is never read.
    let parts: Vec<_> = intact
        .0
        .iter()
        .filter(|(_, bytes)| *bytes != b"{}")
        .collect();
    assert_eq!(parts.len(), 4);
    for (digest, bytes) in parts {
        let mut content = intact.clone();
        content.0.insert(digest.clone(), vec![b' '; bytes.len()]);
        registry.state().content = content;
        let host = Host::new();
        assert_fails(host.pull(&by_digest), ErrorKind::Corrupt, "wrong digest");
        host.assert_empty();
    }
}

#[test]
fn a_layer_cannot_pass_for_another() {
    let (host, registry) = (Host::new(), Mock::start());
    let forged = Layer {
        diff_id: Layer::file("a", "genuine").diff_id,
        ..Layer::file("a", "forged")
    };
    let outcome = host.pull(&registry.push("1", &[forged]));
    assert_fails(outcome, ErrorKind::Invalid, "wrong digest");
    host.assert_empty();
}

#[test]
fn a_layer_that_leads_out_is_refused() {
    let (host, registry) = (Host::new(), Mock::start());
    let outside = tempfile::tempdir().unwrap();
    let mut linked = files(&[("harmless", "")]);
    append_link(&mut linked, "out", outside.path().to_str().unwrap());
    let header = weft_testkit::image::header(tar::EntryType::Regular, "out/file", 0);
    linked.append(&header, &[][..]).unwrap();
    for (layer, reason) in [
        (
            Layer::file("../../../file", ""),
            "`../../../file` leads out",
        ),
        (Layer::plain(linked), "`out/file` leads out"),
    ] {
        let outcome = host.pull(&registry.push("1", &[layer]));
        assert_fails(outcome, ErrorKind::Invalid, reason);
        host.assert_empty();
    }
    assert_eq!(fs::read_dir(outside.path()).unwrap().count(), 0);
}

#[test]
fn a_wrong_architecture_is_permanent_and_still_resolves() {
    let (host, registry) = (Host::new(), Mock::start());
    let layers = [Layer::file("a", "")];
    for tag in [
        registry.tag("single", |it| it.image(OTHER_ARCHITECTURE, &layers)),
        registry.tag("index", |it| it.index(&[OTHER_ARCHITECTURE])),
    ] {
        let status = finish(host.start("pod", &tag));
        let architectures = status.resolved.unwrap().architectures;
        assert_eq!(Vec::from_iter(architectures), [OTHER_ARCHITECTURE]);
        let reason = "built for linux/s390x, and this host is linux/";
        assert_fails(status.outcome.unwrap(), ErrorKind::Platform, reason);
        host.assert_empty();
    }
}

#[test]
fn manifests_are_bounded() {
    let (host, registry) = (Host::new(), Mock::start());
    let large = registry.tag("large", |content| content.add(&vec![b' '; 5 << 20]));
    assert_fails(host.pull(&large), ErrorKind::Invalid, "larger than 4 MiB");
    registry.inject("manifests", Fault::Endless);
    assert_fails(host.pull(&large), ErrorKind::Corrupt, "too large");
    let layers = Vec::from_iter((0..128).map(|n| Layer::file("n", n.to_string())));
    let tall = registry.push("tall", &layers);
    assert_fails(host.pull(&tall), ErrorKind::Invalid, "128 layers");
    host.assert_empty();
}
