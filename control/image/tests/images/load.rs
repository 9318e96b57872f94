//! Archives.

use serde_json::json;
use weft_image::{Error, ErrorKind, Image, Listed, host_architecture};
use weft_testkit::image::{
    Content, Layer, OTHER_ARCHITECTURE, append_link, config, digest, files, gzip,
};

use crate::{Host, archive, assert_fails, mock::Mock, pinned, read, request};

impl Host {
    pub(crate) fn load(&self, archive: &[u8], tag: Option<&str>) -> Result<Vec<Listed>, Error> {
        self.store.load(archive, tag, &self.settings)
    }

    pub(crate) fn stored(&self, name: &str) -> Image {
        self.store.acquire("pod", &request(name)).unwrap().unwrap()
    }
}

#[test]
fn an_old_docker_archive_gives_each_host_the_same_digest() {
    let layers = ["one", "two", "one"].map(|text| Layer::file("name", text));
    let config = config(host_architecture(), &layers);
    let names = ["a/layer.tar", "b/layer.tar", "c/layer.tar"];
    let list = json!([{"Config": "c.json", "RepoTags": ["app:1", "app:2"], "Layers": names}]);
    let mut saved = files(&[
        (names[0], &layers[0].blob[..]),
        (names[1], &layers[1].blob),
        ("c.json", &config),
        ("manifest.json", list.to_string().as_bytes()),
    ]);
    append_link(&mut saved, names[2], "../a/layer.tar");
    let saved = saved.into_inner().unwrap();
    for archive in [gzip(&saved), saved] {
        let host = Host::new();
        assert_eq!(host.load(&archive, None).unwrap()[0].tags, ["1", "2"]);
        let image = host.stored("docker.io/library/app:2");
        assert_eq!(image.resolved.digest, digest(&config));
        assert!(image.resolved.is_loaded);
        assert_eq!(read(&image, "name"), b"one");
        assert!(host.entries("tmp").is_empty());
    }
}

#[test]
fn an_oci_archive_without_a_name_takes_the_tag() {
    let (host, mut content) = (Host::new(), Content::default());
    let mut index = content.index(&[OTHER_ARCHITECTURE, host_architecture()]);
    index["annotations"] = json!({"org.opencontainers.image.ref.name": "latest"});
    // `docker save` leaves out the platforms that were never pulled.
    content
        .0
        .remove(&Layer::file("arch", OTHER_ARCHITECTURE).gzipped().digest());
    let archive = content.oci_archive(std::slice::from_ref(&index));
    assert_fails(host.load(&archive, None), ErrorKind::Invalid, "--tag");
    host.assert_empty();

    host.load(&archive, Some("shop/web:2")).unwrap();
    let image = host.stored("shop/web:2");
    assert_eq!(image.resolved.digest, index["digest"]);
    assert_eq!(read(&image, "arch"), host_architecture().as_bytes());
}

#[test]
fn a_loaded_tag_asks_no_registry_and_another_host_is_told_to_load_it() {
    let (host, registry) = (Host::new(), Mock::start());
    let tag = registry.push("1", &[Layer::file("from", "registry")]);
    let archive = archive(&tag.image, &[Layer::file("from", "archive")]);
    host.load(&archive, None).unwrap();
    let image = host.pull(&tag).unwrap();
    assert_eq!(read(&image, "from"), b"archive");
    assert!(registry.state().log.is_empty());
    let elsewhere = Host::new().pull(&pinned(&tag, &image));
    assert_fails(elsewhere, ErrorKind::NotFound, "run weft image load");
}

#[test]
fn a_bad_archive_is_refused_and_leaves_nothing() {
    let host = Host::new();
    let layers = [Layer::file("a", "content")];
    let good = archive("app:1", &layers);
    let mut content = Content::default();
    let foreign = content.image(OTHER_ARCHITECTURE, &layers);
    let own = content.image(host_architecture(), &layers);
    let empty = content.image(host_architecture(), &[]);
    let outcome = host.load(&content.oci_archive(&[foreign]), Some("app:1"));
    assert_fails(outcome, ErrorKind::Platform, "built for linux/s390x");
    let two = content.oci_archive(&[own.clone(), empty]);
    content.0.insert(layers[0].digest(), b"damaged".to_vec());
    for (archive, reason) in [
        (&good[..600], "cut off"),
        (b"FROM debian\n", "not a tar archive"),
        (&layers[0].blob, "not docker export"),
        (&two, "the archive has 2"),
        (&content.oci_archive(&[own]), "wrong digest"),
    ] {
        let outcome = host.load(archive, Some("app:1"));
        assert_fails(outcome, ErrorKind::Invalid, reason);
        host.assert_empty();
    }
}
