//! Lets a test take over the programs and maps that an earlier one left in `WEFT_TEST_PINS`, a folder of a bpffs.
//!
//! In an emulator, the verifier takes most of a test's time. A program is bound to its maps, so those are emptied.
#![expect(unsafe_code, reason = "aya has no access to a map of any sizes")]

use std::{
    env,
    fs::{self, File},
    os::fd::{AsFd, AsRawFd},
    path::PathBuf,
};

use aya::{
    Ebpf, EbpfError, EbpfLoader,
    maps::{Map, MapData, MapType, RingBuf},
    util::nr_cpus,
};

use super::Sizes;

// `enum bpf_cmd` in `linux/bpf.h`.
const UPDATE: libc::c_long = 2;
const DELETE: libc::c_long = 3;
const NEXT_KEY: libc::c_long = 4;
const POP: libc::c_long = 21;
const UPDATE_BATCH: libc::c_long = 26;

/// The folder of one load, which no other node uses meanwhile.
pub(super) struct Pins {
    folder: PathBuf,
    _lock: File,
}

impl Pins {
    pub(super) fn take(sizes: Sizes) -> Option<Self> {
        let root = PathBuf::from(env::var_os("WEFT_TEST_PINS")?);
        (0..u8::MAX).find_map(|number| {
            let folder = root.join(format!("{sizes:?} {number}"));
            fs::create_dir_all(folder.join("maps")).expect("WEFT_TEST_PINS is in a bpffs");
            let lock = File::open(&folder).expect("it was just made");
            lock.try_lock().is_ok().then(|| Self {
                folder,
                _lock: lock,
            })
        })
    }

    /// Loads `object` over the pinned maps, which it makes or empties.
    pub(super) fn load(&self, loader: EbpfLoader<'_>, object: &[u8]) -> Result<Ebpf, EbpfError> {
        let maps = aya_obj::Object::parse(object)?.maps;
        // The others are constants, and a bpffs has no names with dots.
        let names = Vec::from_iter(maps.keys().filter(|it| !it.starts_with('.')));
        let mut loader = loader;
        for name in &names {
            let path = self.folder.join("maps").join(name);
            if let Ok(map) = MapData::from_pin(&path) {
                empty(map);
            }
            loader.map_pin_path(name, path);
        }
        loader.load(object)
    }

    /// The pin of a program. It exists once the program is in its slot of `PROGRAMS`.
    pub(super) fn program(&self, name: &str) -> PathBuf {
        self.folder.join(name)
    }
}

fn empty(map: MapData) {
    let info = map.info().expect("the map is open");
    let cpus = nr_cpus().expect("the number of CPUs");
    let fd = map.fd().as_fd().as_raw_fd() as u64;
    // The kernel uses at most this much of a key or value.
    let bytes = info.key_size().max(info.value_size()).next_multiple_of(8) as usize * cpus;
    let mut buffer = vec![0_u8; bytes];
    let buffer = buffer.as_mut_ptr() as u64;
    // `union bpf_attr` as words of a little-endian machine.
    let bpf = |command: libc::c_long, attr: &mut [u64]| {
        let size = size_of_val(attr);
        // SAFETY: each pointer is null, or to as many keys or values as the command takes; all outlive the call.
        unsafe { libc::syscall(libc::SYS_bpf, command, attr.as_mut_ptr(), size) == 0 }
    };
    let succeeds = |command, key, value| bpf(command, &mut [fd, key, value, 0]);
    match info.map_type().expect("a known type") {
        // A system call is dear in an emulator.
        MapType::Array => {
            let keys = Vec::from_iter(0..info.max_entries());
            let zeros = vec![0_u8; keys.len() * info.value_size() as usize];
            let count = u64::from(info.max_entries()) | fd << 32;
            let (keys, zeros) = (keys.as_ptr() as u64, zeros.as_ptr() as u64);
            assert!(bpf(UPDATE_BATCH, &mut [0, 0, keys, zeros, count, 0, 0]));
        }
        // It has no batches before Linux 5.13.
        MapType::PerCpuArray => {
            for index in 0..info.max_entries() {
                assert!(succeeds(UPDATE, &raw const index as u64, buffer));
            }
        }
        MapType::Hash | MapType::LruHash | MapType::PerCpuHash => {
            while succeeds(NEXT_KEY, 0, buffer) {
                assert!(succeeds(DELETE, buffer, 0));
            }
        }
        MapType::Queue => while succeeds(POP, 0, buffer) {},
        MapType::RingBuf => {
            let mut ring = RingBuf::try_from(Map::RingBuf(map)).expect("a ring");
            while ring.next().is_some() {}
        }
        MapType::ProgramArray => {}
        other => panic!("cannot empty a map of type {other:?}"),
    }
}
