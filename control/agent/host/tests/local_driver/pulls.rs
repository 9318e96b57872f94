//! Pulls from a mock registry on the loopback of the node's network namespace.

use std::{
    fs::File,
    io::{BufRead, BufReader, Write},
    net::{TcpListener, TcpStream},
    sync::{Arc, Mutex},
    thread,
};

use control_model::image::ResolvedImage;
use nix::sched::{CloneFlags, setns};
use serde_json::json;
use weft_testkit::image::digest;

use super::{
    image::{TestImage, exec, of_image, remove, serve},
    *,
};

const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";

#[derive(Default)]
struct Content {
    /// Bodies by the last segment of their path.
    bodies: BTreeMap<String, Vec<u8>>,
    /// While set, requests for blobs get no answer.
    is_stalled: bool,
    stalled: Vec<TcpStream>,
}

struct Registry {
    image: String,
    content: Arc<Mutex<Content>>,
}

impl Registry {
    fn start(site: &Site) -> Self {
        ok("ip", &["-n", &site.node, "link", "set", "lo", "up"]);
        let netns = File::open(site.node_netns()).unwrap();
        let bind = thread::spawn(move || {
            setns(netns, CloneFlags::CLONE_NEWNET).unwrap();
            TcpListener::bind("127.0.0.1:0").unwrap()
        });
        let listener = bind.join().unwrap();
        let image = format!("{}/app:1", listener.local_addr().unwrap());
        let content = Arc::<Mutex<Content>>::default();
        let served = content.clone();
        thread::spawn(move || {
            listener
                .incoming()
                .flatten()
                .for_each(|stream| answer(stream, &served))
        });
        Self { image, content }
    }

    /// Points the tag at an image that holds `/version`.
    fn push(&self, version: &str, architecture: &'static str) -> ResolvedImage {
        let mut image = TestImage::new();
        image.file("version", version);
        image.architecture = architecture;
        let [config, layer] = image.pack();
        let describe = |kind: &str, blob: &[u8]| {
            let kind = format!("application/vnd.oci.image.{kind}");
            json!({"mediaType": kind, "digest": digest(blob), "size": blob.len()})
        };
        let text = json!({
            "schemaVersion": 2, "mediaType": MANIFEST,
            "config": describe("config.v1+json", &config), "layers": [describe("layer.v1.tar", &layer)],
        });
        let manifest = text.to_string().into_bytes();
        let bodies = &mut self.content.lock().unwrap().bodies;
        bodies.extend([&config, &layer, &manifest].map(|blob| (digest(blob), blob.clone())));
        bodies.insert("1".to_owned(), text.to_string().into());
        ResolvedImage {
            is_pushed: false,
            digest: digest(&manifest),
            architectures: [architecture.to_owned()].into(),
            is_loaded: false,
            is_stale: false,
        }
    }
}

fn answer(mut stream: TcpStream, content: &Mutex<Content>) {
    let lines = BufReader::new(&stream).lines().map_while(Result::ok);
    let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
    let path = head
        .first()
        .and_then(|line| line.split(' ').nth(1))
        .unwrap_or_default();
    let mut content = content.lock().unwrap();
    if content.is_stalled && path.contains("/blobs/") {
        return content.stalled.push(stream);
    }
    let (status, body) = match content.bodies.get(path.rsplit('/').next().unwrap()) {
        Some(body) => ("200 OK", &body[..]),
        None if path == "/v2/" => ("200 OK", &b"{}"[..]),
        None => (
            "404 Not Found",
            &br#"{"errors":[{"code":"MANIFEST_UNKNOWN","message":"unknown"}]}"#[..],
        ),
    };
    let length = body.len();
    let head = format!(
        "HTTP/1.1 {status}\r\nContent-Type: {MANIFEST}\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n"
    );
    // A pull that was stopped has gone.
    let _ = stream.write_all(&[head.as_bytes(), body].concat());
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_failed_pull_is_retried_and_a_container_follows_the_pinned_digest() {
    let site = Site::new();
    let (driver, registry) = (site.open(), Registry::start(&site));
    let mut run = of_image(&registry.image);
    run.runtime.grace_s = Some(0);
    driver.run(&id(1), "edge-1", &run);
    let failed = wait_for_status(&driver, &id(1), |status| {
        !status.reason.is_empty() && !status.image.is_pulling
    });
    assert_eq!(failed.state, State::Starting);
    assert!(failed.reason.contains("app"), "{}", failed.reason);
    let first = registry.push("first", weft_image::host_architecture());
    assert_eq!(serve(&driver, &id(1), &run).image.resolved, Some(first));
    assert_eq!(exec(&driver, &id(1), "cat /version"), "first");

    run.pinned_image = Some(registry.push("second", weft_image::host_architecture()));
    registry.push("third", weft_image::host_architecture());
    driver.run(&id(1), "edge-1", &run);
    let restarted = wait_for_status(&driver, &id(1), |status| {
        (status.state, status.life) == (State::Serving, 2)
    });
    assert_eq!(restarted.image.resolved, run.pinned_image);
    assert_eq!(exec(&driver, &id(1), "cat /version"), "second");

    // A pinned image that is there needs no registry, and its layers stay while an instance uses them.
    registry.content.lock().unwrap().bodies.clear();
    serve(&driver, &id(2), &run);
    let prune = || {
        let data = site.path("state/instances");
        let arguments = [
            "image",
            "prune",
            "--all",
            "--data-dir",
            data.to_str().unwrap(),
        ];
        ok(site.own().weft.to_str().unwrap(), &arguments);
        ok(
            "find",
            &[data.join("images").to_str().unwrap(), "-name", "version"],
        )
        .lines()
        .count()
    };
    remove(&driver, &id(1));
    assert_eq!(prune(), 1);
    remove(&driver, &id(2));
    assert_eq!(prune(), 0);
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_pull_shows_its_progress_and_does_not_hold_up_a_stop() {
    let site = Site::new();
    let (driver, registry) = (site.open(), Registry::start(&site));
    registry.push("first", weft_image::host_architecture());
    registry.content.lock().unwrap().is_stalled = true;
    driver.run(&id(1), "edge-1", &of_image(&registry.image));
    wait_for("a request", || {
        !registry.content.lock().unwrap().stalled.is_empty()
    });
    wait_for_status(&driver, &id(1), |status| {
        status.image.is_pulling && status.reason.starts_with("pulling")
    });
    driver.stop(&id(1), GRACE);
    assert!(
        !wait_for_state(&driver, &id(1), State::Gone)
            .image
            .is_pulling
    );
    let mut request = registry.content.lock().unwrap().stalled.remove(0);
    request.set_read_timeout(Some(GRACE)).unwrap();
    assert_eq!(
        std::io::copy(&mut request, &mut std::io::sink()).unwrap(),
        0,
        "the pull has ended"
    );
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn an_image_for_another_architecture_is_refused_with_its_platforms() {
    let site = Site::new();
    let (driver, registry) = (site.open(), Registry::start(&site));
    let resolved = registry.push("first", "s390x");
    driver.run(&id(1), "edge-1", &of_image(&registry.image));
    let refused = wait_for_state(&driver, &id(1), State::Refused);
    assert_eq!(refused.image.resolved, Some(resolved));
    assert!(refused.reason.contains("s390x"), "{}", refused.reason);
    assert!(!site.pod(&id(1)).exists());
}
