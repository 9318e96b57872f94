use std::{
    collections::BTreeMap,
    ffi::OsStr,
    fs::{self, File},
    io,
    os::{
        fd::AsFd,
        unix::{
            ffi::OsStrExt,
            fs::{FileExt, MetadataExt, PermissionsExt, lchown, symlink},
            net::UnixStream,
        },
    },
    path::{Path, PathBuf},
    thread,
    time::{Duration, Instant, UNIX_EPOCH},
};

use fastrand::Rng;
use rustix::fs::{CWD, FallocateFlags, FileType, Mode, OFlags, XattrFlags};
use tempfile::TempDir;

use super::*;
use crate::{
    metadata::Metadata,
    wire::{Kind, Message, encode},
};

const NAMES: [&[u8]; 5] = [b"a", b"b", b"-c d\n", b"\xff\xfe", b"..."];

fn volume() -> (TempDir, [Root; 1]) {
    let dir = TempDir::new().unwrap();
    let roots = [Root::Volume(dir.path().to_owned())];
    (dir, roots)
}

fn seeds(quick: u64) -> std::ops::Range<u64> {
    0..std::env::var_os("WEFT_TEST_LONG").map_or(quick, |_| quick * 50)
}

/// One random change, which may well be impossible.
fn change(root: &Path, rng: &mut Rng) -> io::Result<()> {
    let mut pick = || {
        (0..rng.usize(1..=2)).fold(root.to_owned(), |path, _| {
            path.join(OsStr::from_bytes(NAMES[rng.usize(..NAMES.len())]))
        })
    };
    let (path, other) = (pick(), pick());
    let file = || {
        rustix::fs::open(
            &path,
            OFlags::RDWR | OFlags::CREATE | OFlags::NOFOLLOW,
            Mode::RWXU,
        )
        .map(File::from)
    };
    let offset = rng.u64(..3) * (512 << 10) + rng.u64(..20_000);
    match rng.u8(..16) {
        0..4 => file()?.write_all_at(&vec![rng.u8(..4); rng.usize(..30_000)], offset),
        4 => file()?.set_len(offset),
        5 => Ok(rustix::fs::fallocate(
            file()?,
            FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE,
            offset & !0xffff,
            1 << rng.u8(12..21),
        )?),
        6 => fs::create_dir(path),
        7 => fs::remove_file(&path).or_else(|_| fs::remove_dir_all(&path)),
        8 => fs::rename(path, other),
        9 | 10 => fs::hard_link(path, other),
        11 => symlink(other, path),
        12 => Ok(rustix::fs::mknodat(
            CWD,
            path,
            FileType::Fifo,
            Mode::RWXU,
            0,
        )?),
        13 => fs::set_permissions(path, fs::Permissions::from_mode(rng.u32(..0o10000) | 0o700)),
        14 => lchown(path, Some(rng.u32(..100_000)), Some(rng.u32(..100_000))),
        _ => Ok(rustix::fs::lremovexattr(&path, "user.a").or_else(|_| {
            rustix::fs::lsetxattr(&path, "user.a", &[rng.u8(..)], XattrFlags::empty())
        })?),
    }
}

/// All that a copy must keep, by path.
fn describe(root: &Path) -> BTreeMap<PathBuf, String> {
    let (mut entries, mut inodes, mut queue) =
        (BTreeMap::new(), BTreeMap::new(), vec![root.to_owned()]);
    while let Some(path) = queue.pop() {
        let (it, name) = (
            path.symlink_metadata().unwrap(),
            path.strip_prefix(root).unwrap().to_owned(),
        );
        if it.is_dir() {
            queue.extend(fs::read_dir(&path).unwrap().map(|it| it.unwrap().path()));
            queue.sort();
        }
        let content = it.is_file().then(|| {
            (
                blake3::hash(&fs::read(&path).unwrap()),
                inodes.entry(it.ino()).or_insert(name.clone()),
            )
        });
        let mut value = [0_u8];
        let xattr = rustix::fs::lgetxattr(&path, "user.a", &mut value).map(|_| value);
        entries.insert(
            name,
            format!(
                "{:?}",
                (
                    it.mode(),
                    it.uid(),
                    it.gid(),
                    it.modified(),
                    fs::read_link(&path).ok(),
                    xattr,
                    content
                )
            ),
        );
    }
    entries
}

#[test]
fn a_random_tree_arrives_whole_although_it_changes_meanwhile() {
    for seed in seeds(8) {
        let ((from, source), (to, target), mut rng) = (volume(), volume(), Rng::with_seed(seed));
        let mut shake = |dir: &TempDir| (0..60).for_each(|_| drop(change(dir.path(), &mut rng)));
        // The second connection finds an old copy, which was changed too.
        for _ in 0..2 {
            shake(&to);
            shake(&from);
            let passes = |sender: &mut Sender<'_>| {
                thread::scope(|scope| {
                    scope.spawn(|| (0..5).for_each(|_| shake(&from)));
                    sender.pass(Pass::Live)
                })?;
                shake(&from);
                sender.pass(Pass::Final)
            };
            copy_locally(&source, &target, passes)
                .unwrap_or_else(|error| panic!("seed {seed}: {error}"));
            assert_eq!(describe(from.path()), describe(to.path()), "seed {seed}");
        }
    }
}

#[test]
fn only_changed_blocks_are_sent_even_if_size_and_time_stay() {
    let ((from, source), (to, target)) = (volume(), volume());
    let (file, mut noise) = (
        File::create(from.path().join("data")).unwrap(),
        vec![0; 1 << 20],
    );
    Rng::with_seed(1).fill(&mut noise);
    let write = |bytes: &[u8]| {
        file.write_all_at(bytes, 1 << 36)
            .and_then(|()| file.set_modified(UNIX_EPOCH))
    };
    write(&noise).unwrap();
    let passes = |sender: &mut Sender<'_>| {
        assert!(sender.pass(Pass::Live)? > 1 << 20);
        write(b"new")?;
        sender.pass(Pass::Final)
    };
    assert!((8_000..9_000).contains(&copy_locally(&source, &target, passes).unwrap()));
    assert!(copy_locally(&source, &target, |it| it.pass(Pass::Final)).unwrap() < 500);
    assert!(
        measure(&target).unwrap().bytes < 2 << 20,
        "the hole stays one"
    );
    File::open(to.path().join("data"))
        .unwrap()
        .read_exact_at(&mut noise, 1 << 36)
        .unwrap();
    assert_eq!(&noise[..3], b"new");
}

#[test]
fn no_messages_change_anything_outside_the_roots() {
    let paths: [&[u8]; 10] = [
        b"",
        b"a",
        b"b",
        b"a/secret",
        b"..",
        b"../secret",
        b"a/..",
        b"a/",
        b"a/.",
        b"a/../../secret",
    ];
    for seed in seeds(100) {
        let (dir, mut rng) = (TempDir::new().unwrap(), Rng::with_seed(seed));
        let (inside, secret) = (dir.path().join("volume"), dir.path().join("secret"));
        fs::create_dir(&inside)
            .and_then(|()| fs::write(&secret, "x"))
            .unwrap();
        let parent = File::open(dir.path()).unwrap();
        let outside = || {
            (
                Vec::from_iter(
                    describe(dir.path())
                        .into_iter()
                        .filter(|it| !it.0.starts_with("volume")),
                ),
                secret.metadata().unwrap().nlink(),
            )
        };
        let before = outside();
        for _ in 0..100 {
            let [path, other] = [(); 2].map(|()| {
                rng.choice(paths)
                    .filter(|_| rng.u8(..10) > 0)
                    .unwrap_or(secret.as_os_str().as_bytes())
            });
            let mut stat = rustix::fs::fstat(&parent).unwrap();
            stat.st_mode = 0o777;
            let messages = [
                Message::Remove,
                Message::Resize(0),
                Message::Write { offset: 0 },
                Message::Create(Kind::Directory),
                Message::Create(Kind::File),
                Message::Create(Kind::Symlink(other.to_vec())),
                Message::Create(Kind::Link(other.to_vec())),
                Message::Metadata(Metadata::read(parent.as_fd(), b".", &stat).unwrap()),
            ];
            let mut bytes = Vec::new();
            encode(&mut bytes, &Message::Select { root: 0 }, path);
            encode(&mut bytes, &rng.choice(messages).unwrap(), b"y");
            let _ = apply_messages(&[Root::Volume(inside.clone())], &bytes);
        }
        assert_eq!(before, outside(), "seed {seed}");
    }
}

#[test]
fn a_frame_needs_the_key_and_waits_for_its_bandwidth() {
    for key in ["right", "wrong"] {
        let ((near, far), start) = (UnixStream::pair().unwrap(), Instant::now());
        let mut channel = Channel::new(near, key.as_bytes()).limited(8_000);
        channel.send(&Message::Remove).unwrap();
        let first = channel.sent_bytes;
        channel.send(&Message::Remove).unwrap();
        assert!(start.elapsed() >= Duration::from_millis(first));
        assert_eq!(
            Receiver::accept(Channel::new(far, b"right")).is_ok(),
            key == "right"
        );
    }
}
