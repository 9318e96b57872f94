//! The program of endpoints that a node runs, and its maps, found without CAP_SYS_ADMIN.
//!
//! `PROGRAMS` tells only the program's id, and opening a program by id takes that capability. So each program is pinned
//! under its id before it is switched to.

use std::{
    os::fd::{AsFd, AsRawFd},
    path::{Path, PathBuf},
};

use aya::programs::{ProgramError, SchedClassifier, loaded_programs};
use ebpf_common::layout::LAYOUT_VERSION;

use super::{
    DatapathError, Hook,
    batch::{Batch, bpf},
    bpffs,
    object::program_error,
    stem::{self, PROGRAMS},
};

/// `enum bpf_cmd` in `linux/bpf.h`.
const OBJ_GET_INFO_BY_FD: libc::c_long = 15;
/// The verifier's limit for one program.
const MAX_USED_MAPS: u32 = 64;

/// `union bpf_attr`, the part for that command.
#[repr(C)]
struct InfoAttr {
    fd: u32,
    len: u32,
    info: u64,
}

/// `struct bpf_prog_info` up to its maps.
#[repr(C)]
struct Info {
    before: [u32; 13],
    nr_map_ids: u32,
    map_ids: u64,
}

fn folder(bpffs: &Path) -> PathBuf {
    bpffs.join(format!("v{LAYOUT_VERSION}/running"))
}

fn unknown(source: ProgramError) -> DatapathError {
    program_error("query", Hook::Pod.names().1, source)
}

/// Pins the program that is about to run; returns the pins of its predecessors.
pub(super) fn pin(
    bpffs: &Path,
    program: &mut SchedClassifier,
) -> Result<Vec<PathBuf>, DatapathError> {
    let folder = folder(bpffs);
    bpffs::directory(&folder)?;
    let earlier = folder.read_dir().into_iter().flatten().flatten();
    let earlier = earlier.map(|it| it.path()).collect();
    let path = folder.join(program.info().map_err(unknown)?.id().to_string());
    program
        .pin(&path)
        .map_err(|source| DatapathError::Pin { path, source })?;
    Ok(earlier)
}

/// The ids of the running program's maps; empty where they are not known.
pub(super) fn maps(bpffs: &Path) -> Result<Vec<u32>, DatapathError> {
    let programs: Batch<u32, u32> = Batch::open(PROGRAMS, &stem::programs(bpffs))?;
    let Some(id) = programs.get(&Hook::Pod.names().2)? else {
        return Ok(Vec::new());
    };
    let pin = folder(bpffs).join(id.to_string());
    if pin.exists() {
        return maps_of(&pin).map_err(unknown);
    }
    // An older version has pinned none.
    match loaded_programs().flatten().find(|it| it.id() == id) {
        Some(program) => Ok(program.map_ids().map_err(unknown)?.unwrap_or_default()),
        None => Ok(Vec::new()),
    }
}

/// aya's own call opens the program again by its id.
fn maps_of(pin: &Path) -> Result<Vec<u32>, ProgramError> {
    let program = SchedClassifier::from_pin(pin)?;
    let mut ids = vec![0_u32; MAX_USED_MAPS as usize];
    let mut info = Info {
        before: [0; 13],
        nr_map_ids: MAX_USED_MAPS,
        map_ids: ids.as_mut_ptr() as u64,
    };
    let mut attr = InfoAttr {
        fd: program.fd()?.as_fd().as_raw_fd() as u32,
        len: size_of::<Info>() as u32,
        info: &raw mut info as u64,
    };
    // SAFETY: the kernel writes at most `len` bytes of `info` and `nr_map_ids` words of `ids`; both and the fd outlive the call.
    unsafe { bpf(OBJ_GET_INFO_BY_FD, &mut attr) }?;
    ids.truncate(info.nr_map_ids as usize);
    Ok(ids)
}
