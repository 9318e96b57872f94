use std::{
    fs,
    io::Read,
    os::unix::fs::{MetadataExt, PermissionsExt},
    path::{Path, PathBuf},
};

use proptest::{prelude::*, sample::select, test_runner::RngSeed};
use rustix::process::{getegid, geteuid};
use tar::{EntryType, Header};
use tempfile::TempDir;

use super::*;
use crate::{Error, ErrorKind, Settings, disk::Disk};

/// Type, path, and the content or the link's target.
type Item<'a> = (EntryType, &'a str, &'a str);

fn raw_entry(kind: EntryType, name: &str, content: &[u8]) -> Vec<u8> {
    let mut header = Header::new_ustar();
    header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
    header.set_entry_type(kind);
    header.set_size(content.len() as u64);
    header.set_mode(0o750);
    header.set_mtime(1_000);
    header.set_uid(geteuid().as_raw().into());
    header.set_gid(getegid().as_raw().into());
    header.set_cksum();
    let mut bytes = [header.as_bytes(), content].concat();
    bytes.resize(bytes.len().next_multiple_of(512), 0);
    bytes
}

/// Writes names as they are, which `tar::Builder` refuses to.
fn tar(items: &[Item<'_>]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for (kind, path, text) in items {
        bytes.extend(raw_entry(EntryType::GNULongName, "@", path.as_bytes()));
        if kind.is_file() {
            bytes.extend(raw_entry(*kind, "short", text.as_bytes()));
        } else {
            bytes.extend(raw_entry(EntryType::GNULongLink, "@", text.as_bytes()));
            bytes.extend(raw_entry(*kind, "short", b""));
        }
    }
    bytes
}

/// A layer's directory, two levels below a file that must stay as it is.
struct Sandbox(TempDir);

impl Sandbox {
    fn new() -> Self {
        let sandbox = Self(tempfile::tempdir().unwrap());
        fs::create_dir_all(sandbox.path("x/y/outside")).unwrap();
        fs::write(sandbox.path("x/y/outside/file"), "host").unwrap();
        sandbox
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn layer(&self, name: &str) -> PathBuf {
        self.path("x/y/fs").join(name)
    }

    fn unpack(&self, blob: &[u8]) -> Result<LayerInfo, Error> {
        let settings = Settings {
            reserve_percent: 0,
            ..Settings::default()
        };
        let disk = Disk::new(self.0.path(), &settings);
        let before = self.surroundings(self.0.path());
        let result = unpack(blob, &self.path("x/y/fs"), &disk);
        assert_eq!(self.surroundings(self.0.path()), before);
        result
    }

    fn surroundings(&self, dir: &Path) -> Vec<String> {
        let mut lines = Vec::new();
        for path in fs::read_dir(dir).unwrap().map(|it| it.unwrap().path()) {
            let meta = path.symlink_metadata().unwrap();
            if path == self.path("x/y/fs") {
                continue;
            }
            // The layer's own directory changes its parent's times.
            if path != self.path("x/y") {
                let times = (meta.mtime(), meta.ctime(), meta.ctime_nsec());
                let state = (meta.mode(), meta.nlink(), meta.len(), times);
                lines.push(format!("{path:?} {state:?}"));
            }
            if meta.is_dir() {
                lines.extend(self.surroundings(&path));
            }
        }
        lines.sort();
        lines
    }
}

#[test]
fn files_links_modes_and_times_arrive() {
    use EntryType::*;
    let sandbox = Sandbox::new();
    let long = format!("deep/{}", "n".repeat(200));
    let layer = tar(&[
        (Directory, "./usr/", ""),
        (Regular, "/usr/lib/a", "old"),
        (Regular, "usr/lib/a", "new"),
        (Symlink, "lib", "usr/lib"),
        (Regular, "lib/b", "through a link"),
        (Directory, "etc", ""),
        (Link, "etc/a", "usr/lib/a"),
        (Link, "etc/a", "etc/a"),
        (Symlink, "etc/localtime", "/usr/share/zoneinfo/UTC"),
        (Char, "dev/null", ""),
        (Regular, &long, ""),
    ]);
    sandbox.unpack(&layer).unwrap();
    let read = |name| fs::read_to_string(sandbox.layer(name)).unwrap();
    let meta = |name| sandbox.layer(name).symlink_metadata().unwrap();
    assert_eq!(read("etc/a"), "new");
    assert_eq!(read("usr/lib/b"), "through a link");
    assert_eq!(meta("etc/a").ino(), meta("usr/lib/a").ino());
    for name in ["etc", "etc/a", &long] {
        let mode = meta(name).permissions().mode() & 0o7777;
        assert_eq!((mode, meta(name).mtime()), (0o750, 1_000), "{name}");
    }
    assert_eq!(meta("usr/lib").mode() & 0o7777, 0o755);
    assert!(meta("etc/localtime").is_symlink());
    assert!(!sandbox.layer("dev/null").exists());
}

#[test]
fn each_way_out_is_refused_with_its_entry() {
    use EntryType::*;
    let deep = format!("{}bad", "d/".repeat(300));
    let cases: [(&[Item<'_>], &str); 9] = [
        (&[(Regular, "../outside/bad", "")], "out of the layer"),
        (&[(Regular, "a/../../bad", "")], "out of the layer"),
        (
            &[(Symlink, "a", "../outside"), (Regular, "a/bad", "")],
            "through a link",
        ),
        (
            &[(Symlink, "a", "OUTSIDE"), (Regular, "a/new/bad", "")],
            "through a link",
        ),
        (&[(Link, "bad", "../outside/file")], "through a link"),
        (
            &[(Symlink, "a", "OUTSIDE"), (Link, "bad", "a/file")],
            "through a link",
        ),
        (&[(Link, "bad", "OUTSIDE/file")], "not in the layer"),
        (
            &[(Regular, "bad/.wh...", "")],
            "whiteout without a file name",
        ),
        (&[(Regular, &deep, "")], "directories deep"),
    ];
    for (items, reason) in cases {
        let sandbox = Sandbox::new();
        let error = unpack_with_outside(&sandbox, items).unwrap_err();
        assert_eq!(error.kind, ErrorKind::Invalid, "{error}");
        let message = &error.message;
        assert!(
            message.contains(reason) && message.contains("bad"),
            "{error}"
        );
    }
}

/// `OUTSIDE` stands for the absolute path of the directory beside the layer.
fn unpack_with_outside(sandbox: &Sandbox, items: &[Item<'_>]) -> Result<LayerInfo, Error> {
    let outside = sandbox.path("x/y/outside").display().to_string();
    let filled = items.iter().map(|(kind, path, text)| {
        let [path, text] = [path, text].map(|it| it.replace("OUTSIDE", &outside));
        tar(&[(*kind, &path, &text)])
    });
    sandbox.unpack(&filled.flatten().collect::<Vec<_>>())
}

#[test]
fn a_pax_value_may_contain_a_line_feed() {
    let records = b"24 SCHILY.xattr.a=1\n2=3\n13 path=long\n15 mtime=12.25\n";
    let pax = raw_entry(EntryType::XHeader, "@", records);
    let bytes = [pax, raw_entry(EntryType::Regular, "short", b"")].concat();
    let entry = TarReader::new(&bytes[..]).next_entry().unwrap().unwrap();
    assert_eq!(entry.path, b"long");
    assert_eq!(entry.mtime, (12, 250_000_000));
    assert_eq!(
        Vec::from_iter(entry.xattrs()),
        [(&b"a"[..], &b"1\n2=3"[..])]
    );
}

#[test]
fn damaged_and_oversized_input_is_refused() {
    let file = raw_entry(EntryType::Regular, "file", &[1; 600]);
    let huge_name = raw_entry(EntryType::GNULongName, "@", &vec![b'a'; 2 << 20]);
    for (blob, reason) in [
        (&file[..1_000], "cut off"),
        (&[7; 512], "not a tar archive"),
        (&huge_name, "larger than 1 MiB"),
        (b"\x28\xb5\x2f\xfd\x00\xa8\x01\x00\x00", "window"),
        (b"\xfd7zXZ\0....", "not supported"),
    ] {
        let error = Sandbox::new().unpack(blob).unwrap_err();
        assert!(error.message.contains(reason), "{error}");
        assert!(error.is_permanent());
    }
}

#[test]
fn zstd_frames_join_and_skippable_ones_vanish() {
    use ruzstd::encoding::{CompressionLevel, compress_to_vec};
    let frame = |text: &str| compress_to_vec(text.as_bytes(), CompressionLevel::Fastest);
    let skippable = b"\x5a\x2a\x4d\x18\x03\0\0\0abc".to_vec();
    let long = "first ".repeat(50_000);
    let parts = [
        &skippable,
        &frame(&long),
        &skippable,
        &frame("second"),
        &skippable,
    ];
    let stream = parts.map(Vec::as_slice).concat();
    let mut text = String::new();
    let mut plain = decompress(&stream[..]).unwrap();
    plain.read_to_string(&mut text).unwrap();
    assert!(text == long + "second");
}

fn item() -> impl Strategy<Value = Item<'static>> {
    use EntryType::*;
    let kinds = [Regular, Directory, Symlink, Symlink, Link, Fifo];
    let paths = "a a b b a/b a/file a/file b/file b/a/new a/outside/file a/.wh.file .wh.a /a . OUTSIDE/file";
    let targets = ". .. a b a/.. a/file b/file ../outside ../outside/file OUTSIDE OUTSIDE/file";
    let words = |text: &'static str| select(Vec::from_iter(text.split(' ')));
    (select(kinds.to_vec()), words(paths), words(targets))
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 500,
        rng_seed: RngSeed::Fixed(31),
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    /// [`Sandbox::unpack`] compares all that is outside.
    #[test]
    fn no_sequence_of_entries_touches_anything_outside(items in prop::collection::vec(item(), 1..7)) {
        let _ = unpack_with_outside(&Sandbox::new(), &items);
    }
}
