//! Leases, collection and pruning.

use std::collections::BTreeSet;

use weft_image::{ErrorKind, Prune, Removed, Settings};
use weft_testkit::image::Layer;

use crate::{
    Host, archive, assert_fails, finish,
    mock::{Fault, Mock},
    read, wait_for,
};

impl Host {
    pub(crate) fn tags(&self) -> Vec<String> {
        let images = self.store.list().unwrap().into_iter();
        images.flat_map(|image| image.tags).collect()
    }
}

#[test]
fn collection_spares_leased_loaded_and_recent_images_and_shared_layers() {
    let (host, registry) = (Host::new(), Mock::start());
    let [used, _, _] = ["used", "released", "forgotten"].map(|name| {
        let tag = registry.push(name, &[Layer::file("base", "b"), Layer::file(name, "")]);
        finish(host.start(name, &tag)).outcome.unwrap().unwrap()
    });
    host.load(&archive("app:loaded", &[]), None).unwrap();
    host.store.release("released").unwrap();
    let mut settings = Settings {
        gc_min_age_seconds: 0,
        ..host.settings.clone()
    };
    assert_eq!(host.store.collect(&settings), Ok(Removed::default()));
    (settings.gc_high_percent, settings.gc_low_percent) = (0, 0);
    settings.gc_min_age_seconds = 3_600;
    assert_eq!(host.store.collect(&settings), Ok(Removed::default()));

    settings.gc_min_age_seconds = 0;
    host.store.collect(&settings).unwrap();
    assert_eq!(host.tags(), ["forgotten", "used", "loaded"]);
    let holders = BTreeSet::from(["used".to_owned()]);
    host.store.retain(&holders).unwrap();
    host.store.collect(&settings).unwrap();
    assert_eq!(host.tags(), ["used", "loaded"]);
    assert_eq!(host.entries("layers").len(), 2);
    assert_eq!(read(&used, "base"), b"b");
}

#[test]
fn a_user_of_a_shared_store_ends_only_its_own_leases() {
    let mut host = Host::new();
    host.store = host.store.clone().shared_by("cloud");
    host.load(&archive("app:a", &[]), None).unwrap();
    host.stored("app:a");
    for (user, is_in_use) in [("edge", true), ("cloud", false)] {
        let store = host.store.clone().shared_by(user);
        store.retain(&BTreeSet::new()).unwrap();
        assert_eq!(store.list().unwrap()[0].is_in_use, is_in_use);
    }
}

#[test]
fn a_loaded_image_goes_only_by_name_or_with_all_and_never_in_use() {
    let host = Host::new();
    for tag in ["a", "b", "c"] {
        let archive = archive(&format!("app:{tag}"), &[Layer::file(tag, "")]);
        host.load(&archive, None).unwrap();
    }
    host.stored("app:a");
    let prune = |name: &str| host.store.prune(&Prune::Named(vec![name.to_owned()]));
    assert_eq!(host.store.prune(&Prune::Pulled), Ok(Removed::default()));
    assert_fails(prune("app:a"), ErrorKind::Denied, "in use");
    assert_fails(prune("app:d"), ErrorKind::NotFound, "no image app:d");
    prune("app:b").unwrap();
    assert_eq!(host.tags(), ["a", "c"]);
    host.store.prune(&Prune::All).unwrap();
    assert_eq!(host.tags(), ["a"]);
    host.store.release("pod").unwrap();
    host.store.prune(&Prune::All).unwrap();
    host.assert_empty();
}

#[test]
fn pruning_spares_the_layers_and_downloads_of_a_running_pull() {
    let (host, registry) = (Host::new(), Mock::start());
    let layers = [Layer::file("done", ""), Layer::file("slow", "")];
    registry.inject(&layers[1].digest(), Fault::Stall(100));
    let _pull = host.start("pod", &registry.push("1", &layers));
    let is_halfway = || host.entries("layers").len() == 1 && host.downloaded_bytes() == 100;
    wait_for(|| is_halfway().then_some(()));
    assert_eq!(host.store.prune(&Prune::All), Ok(Removed::default()));
    assert!(is_halfway());
}
