//! Tests that mount, change owners or have a network namespace.

use std::{fs, os::unix::fs::MetadataExt, path::Path, process::Command, thread};

use nix::{
    mount::{MntFlags, MsFlags, mount, umount2},
    sched::{CloneFlags, unshare},
};
use tar::EntryType;
use tempfile::TempDir;
use weft_image::{ErrorKind, Image};
use weft_testkit::image::{Layer, files, header};

use crate::{Host, archive, assert_fails, mock::Mock, pinned};

struct Mount(TempDir);

impl Mount {
    fn new(kind: &str, options: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let flags = MsFlags::empty();
        mount(Some(kind), dir.path(), Some(kind), flags, Some(options)).unwrap();
        Self(dir)
    }

    /// The options are relative to the working directory, so the thread gets its own.
    fn overlay(image: &Image) -> Self {
        let image = image.clone();
        let mounter = thread::spawn(move || {
            unshare(CloneFlags::CLONE_FS).unwrap();
            std::env::set_current_dir(&image.layer_dir).unwrap();
            Self::new("overlay", &format!("lowerdir={}", image.lowerdir()))
        });
        mounter.join().unwrap()
    }

    fn path(&self) -> &Path {
        self.0.path()
    }

    fn names(&self, dir: &str) -> Vec<String> {
        let entries = fs::read_dir(self.path().join(dir)).unwrap().flatten();
        let mut names: Vec<_> = entries
            .flat_map(|it| it.file_name().into_string())
            .collect();
        names.sort();
        names
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        umount2(self.path(), MntFlags::MNT_DETACH).unwrap();
    }
}

fn empty_files(names: &str) -> Layer {
    Layer::plain(files(&Vec::from_iter(
        names.split(' ').map(|name| (name, "")),
    )))
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn overlayfs_hides_what_the_whiteouts_name() {
    let host = Host::new();
    let layers = [
        empty_files("ancient"),
        empty_files(".wh..wh..opq gone stays dir/old before/old after/old tree/old"),
        empty_files(
            ".wh.gone .wh.tree dir/new dir/.wh..wh..opq .wh.before before/new after/new .wh.after",
        ),
    ];
    host.load(&archive("app", &layers), None).unwrap();
    let root = Mount::overlay(&host.stored("app"));
    assert_eq!(root.names(""), ["after", "before", "dir", "stays"]);
    for dir in ["after", "before", "dir"] {
        assert_eq!(root.names(dir), ["new"], "{dir}");
    }
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn owners_and_capabilities_arrive_and_overlay_attributes_do_not() {
    // Revision 2 with CAP_DAC_OVERRIDE and CAP_FOWNER, whose bits make a line feed.
    let mut capability = [0; 20];
    capability[..5].copy_from_slice(&[1, 0, 0, 2, b'\n']);
    let mut layer = files(&[("first", "")]);
    let records: [(&str, &[u8]); 5] = [
        ("SCHILY.xattr.security.capability", &capability),
        ("SCHILY.xattr.trusted.overlay.redirect", b"/etc"),
        ("SCHILY.xattr.user.overlay.redirect", b"/etc"),
        ("uid", b"3000000"),
        ("gid", b"33"),
    ];
    layer.append_pax_extensions(records).unwrap();
    let mut program = header(EntryType::Regular, "program", 0);
    program.set_mode(0o6755);
    program.set_cksum();
    layer.append(&program, &[][..]).unwrap();
    let host = Host::new();
    host.load(&archive("app", &[Layer::plain(layer)]), None)
        .unwrap();

    let image = host.stored("app");
    let path = image.layer_dir.join(&image.layers[0]).join("program");
    let meta = path.metadata().unwrap();
    let found = (meta.uid(), meta.gid(), meta.mode() & 0o7777);
    assert_eq!(found, (3_000_000, 33, 0o6755));
    let attribute = |name: &str| {
        let mut value = [0; 20];
        let length = rustix::fs::getxattr(&path, name, &mut value[..]);
        length.ok().map(|_| value)
    };
    assert_eq!(attribute("security.capability"), Some(capability));
    assert_eq!(attribute("trusted.overlay.redirect"), None);
    assert_eq!(attribute("user.overlay.redirect"), None);
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn the_most_layers_fit_into_the_mount_options() {
    let disk = Mount::new("tmpfs", "size=16m");
    let host = Host::under(disk.path());
    let layers = Vec::from_iter((0..127).map(|n| Layer::file(&n.to_string(), "")));
    host.load(&archive("app", &layers), None).unwrap();
    assert_eq!(Mount::overlay(&host.stored("app")).names("").len(), 127);
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_layer_that_does_not_fit_fails_and_leaves_nothing() {
    let (disk, registry) = (Mount::new("tmpfs", "size=4m,nr_inodes=200"), Mock::start());
    let mut host = Host::under(disk.path());
    let many = Vec::from_iter((0..300).map(|n| (n.to_string(), "")));
    let many = registry.push("many", &[Layer::plain(files(&many)).gzipped()]);
    let large = Layer::file("zeros", vec![0; 3 << 20]);
    let bomb = registry.push("bomb", &[large.clone().gzipped()]);
    let download = registry.push("download", std::slice::from_ref(&large));
    host.settings.reserve_percent = 50;
    for (tag, reason) in [
        (&bomb, "images.reserve_percent"),
        (&download, "3 MB more are needed"),
        (&many, "inodes"),
    ] {
        assert_fails(host.pull(tag), ErrorKind::DiskFull, reason);
        host.assert_empty();
    }
    let loaded = host.load(&archive("app", &[large]), None);
    assert_fails(loaded, ErrorKind::DiskFull, "is full");

    let (upload, folder) = crate::uploads::folder(&vec![0; 3 << 20]);
    assert_fails(
        host.receive(&upload, &folder),
        ErrorKind::DiskFull,
        "is full",
    );
    host.assert_empty();

    host.settings.reserve_percent = 0;
    assert_fails(host.pull(&many), ErrorKind::DiskFull, "is full");
    host.assert_empty();
    host.pull(&bomb).unwrap();
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn the_least_recently_used_images_make_room() {
    let (disk, registry) = (Mount::new("tmpfs", "size=10m"), Mock::start());
    let mut host = Host::under(disk.path());
    let push = |tag, megabytes: usize| {
        registry.push(tag, &[Layer::file(tag, vec![0; megabytes << 20]).gzipped()])
    };
    let first = push("a", 3);
    let first = pinned(&first, &host.pull(&first).unwrap());
    for tag in ["b", "c"] {
        host.store.release("pod").unwrap();
        host.pull(&push(tag, 3)).unwrap();
    }
    host.store.acquire("pod", &first).unwrap().unwrap();
    host.store.release("pod").unwrap();
    host.settings.gc_high_percent = 85;
    host.settings.gc_min_age_seconds = 0;
    host.store.collect(&host.settings).unwrap();
    assert_eq!(host.tags(), ["a", "c"]);

    // The disk is below the threshold, and still too full for this one.
    host.pull(&push("d", 6)).unwrap();
    assert_eq!(host.tags(), ["d"]);

    // Another program takes the last byte.
    host.store.release("pod").unwrap();
    fs::write(disk.path().join("other"), vec![0; 5 << 20]).unwrap_err();
    host.pull(&push("e", 1)).unwrap();
    assert_eq!(host.tags(), ["e"]);
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_pull_in_a_namespace_takes_plain_http_off_loopback_only_if_told() {
    let in_namespace = thread::spawn(|| {
        unshare(CloneFlags::CLONE_NEWNET).unwrap();
        for words in ["link set lo up", "address add 192.0.2.1/32 dev lo"] {
            let status = Command::new("ip").args(words.split(' ')).status();
            assert!(status.unwrap().success());
        }
        let netns = fs::File::open("/proc/thread-self/ns/net").unwrap();
        (Mock::start_on("192.0.2.1"), netns)
    });
    let (registry, netns) = in_namespace.join().unwrap();
    let mut host = Host::new();
    let fd = std::os::fd::AsRawFd::as_raw_fd(&netns);
    host.netns = Some(format!("/proc/{}/fd/{fd}", std::process::id()).into());
    let authority = host.dir.path().join("ca.pem");
    fs::write(&authority, Mock::start().enable_tls("unused")).unwrap();
    host.settings.ca_files.push(authority);
    let tag = registry.push("1", &[Layer::file("a", "")]);
    let reason = "add it to images.insecure_registries";
    assert_fails(host.pull(&tag), ErrorKind::Unreachable, reason);
    host.settings.insecure_registries.push(registry.address);
    host.pull(&tag).unwrap();
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_directory_that_a_layer_does_not_list_keeps_its_owner() {
    let mut lower = files(&[("first", "")]);
    let mut home = header(EntryType::Directory, "home", 0);
    home.set_uid(999);
    home.set_mode(0o700);
    home.set_cksum();
    lower.append(&home, &[][..]).unwrap();
    let host = Host::new();
    host.load(
        &archive(
            "app",
            &[Layer::plain(lower), empty_files("home/file plain/file")],
        ),
        None,
    )
    .unwrap();
    let inherited = host.stored("app").inherited;
    let found = Vec::from_iter(inherited.iter().map(|it| (&*it.path, it.mode, it.owner.0)));
    assert_eq!(found, [(Path::new("home"), 0o700, 999)]);
}
