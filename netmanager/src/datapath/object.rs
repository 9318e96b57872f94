//! Loads the eBPF object over the pinned maps and takes over its dispatchers.

use std::path::Path;

use aya::{
    Ebpf, EbpfLoader,
    maps::{Map, MapData, MapError},
    programs::{ProgramError, SchedClassifier},
};
use ebpf_common::call::{Call, OutcomeKey, Outcomes, Queue};
use ebpf_common::layout::{
    Account, Addr, Arrival, Backend, CallerKey, Config, Connection, Count, DIRECT_FLOWS, Endpoint,
    Flow, FlowKey, Fragment, FragmentKey, LogConfig, LogState, Peer, RefusedKey, Settled,
    TargetKey, Traffic, TrafficKey, Vip, VipKey,
};

use super::{
    DatapathError, Hook, Primitives, Sizes, lift_memlock,
    places::FLOWS_DIRECT,
    stem::{self, PROGRAMS},
};

/// Every pinned map, with the bytes of its key and value. Only the portable object has `LOCKS`.
pub(super) const MAPS: [(&str, usize, usize); 35] = [
    ("CONFIG", 4, size_of::<Config>()),
    ("ENDPOINTS", 4, size_of::<Endpoint>()),
    ("LOCAL", size_of::<Addr>(), size_of::<Endpoint>()),
    ("ENDPOINTS_DIRECT", 4, size_of::<Endpoint>()),
    ("LOCAL_DIRECT", 4, size_of::<Endpoint>()),
    ("VIPS", size_of::<VipKey>(), size_of::<Vip>()),
    ("CALLERS", size_of::<CallerKey>(), 4),
    ("SITES", size_of::<Addr>(), 4),
    ("ADMITS", size_of::<CallerKey>(), 4),
    ("UNADMITTED", size_of::<Arrival>(), 4),
    ("SLOTS", 4, 4),
    ("BACKENDS", 4, size_of::<Backend>()),
    ("TARGETS", size_of::<TargetKey>(), 4),
    (FLOWS_DIRECT, 4, size_of::<Connection>()),
    ("FLOWS", size_of::<FlowKey>(), size_of::<Flow>()),
    ("FLOWS_LRU", size_of::<FlowKey>(), size_of::<Flow>()),
    ("FRAGMENTS", size_of::<FragmentKey>(), size_of::<Fragment>()),
    ("PEERS", size_of::<Addr>(), size_of::<Peer>()),
    ("ANSWERS", 4, 8),
    ("AGEING", 0, size_of::<FlowKey>()),
    ("ACCOUNTS", 4, size_of::<Account>()),
    ("SETTLED", 4, size_of::<Settled>()),
    ("REASONS", 4, 8),
    ("VIP_COUNTS", 4, size_of::<Count>()),
    ("BACKEND_COUNTS", 4, size_of::<Count>()),
    ("REFUSED", size_of::<RefusedKey>(), 8),
    ("TRAFFIC", size_of::<TrafficKey>(), size_of::<Traffic>()),
    ("CALLS", 4, size_of::<Call>()),
    ("QUEUES", 4, size_of::<Queue>()),
    ("OUTCOMES", size_of::<OutcomeKey>(), size_of::<Outcomes>()),
    ("LOG", 0, 0),
    ("LOG_CONFIG", 4, size_of::<LogConfig>()),
    ("LOG_STATE", 4, size_of::<LogState>()),
    ("LOCKS", 4, 64),
    ("PROGRAMS", 4, 4),
];

/// A map's capacity, if it is configurable.
pub(super) fn entries(name: &str, sizes: &Sizes) -> Option<u32> {
    match name {
        "ENDPOINTS" => Some(sizes.endpoints),
        // Each of an endpoint's two addresses.
        "LOCAL" => Some(sizes.endpoints * 2),
        // An account outlives its endpoint until the janitor comes.
        "ACCOUNTS" | "SETTLED" => Some((sizes.endpoints * 2).max(16_384)),
        "VIPS" => Some(sizes.vips),
        "CALLERS" | "ADMITS" => Some(callers(sizes.vips)),
        "PEERS" => Some(sizes.paths),
        "SLOTS" => Some(sizes.slots),
        "BACKENDS" | "BACKEND_COUNTS" | "TARGETS" => Some(sizes.backends),
        // A VIP has two entries at least: itself and a port.
        "VIP_COUNTS" => Some((sizes.vips / 2).max(2)),
        FLOWS_DIRECT => Some((sizes.flows / 8).clamp(1, DIRECT_FLOWS)),
        "FLOWS" => Some(sizes.flows),
        "FLOWS_LRU" => Some(sizes.flows / 2),
        _ => None,
    }
}

/// Capacity of `CALLERS` for a given capacity of `VIPS`: several endpoints per entry.
pub(super) fn callers(vips: u32) -> u32 {
    vips.saturating_mul(8).min(1 << 20).max(vips)
}

/// Loads the object: its maps are those that are pinned in `maps`, or are made and pinned there.
pub(super) fn load(maps: &Path, bpffs: &Path, sizes: &Sizes) -> Result<Ebpf, DatapathError> {
    let mut loader = EbpfLoader::new();
    for (name, _, _) in MAPS {
        let path = if name == PROGRAMS {
            stem::programs(bpffs)
        } else {
            maps.join(name)
        };
        loader.map_pin_path(name, path);
        if let Some(entries) = entries(name, sizes) {
            loader.map_max_entries(name, entries);
        }
    }
    let loaded = loader.load(Primitives::chosen().object());
    // Free the parsed kernel BTF (about 15 MiB) before the verifier charges its 25 MiB to the same memory limit.
    drop(loader);
    #[cfg(target_env = "gnu")]
    // SAFETY: it takes no pointer, and gives only free pages back to the kernel.
    unsafe {
        libc::malloc_trim(0);
    }
    loaded.map_err(|source| DatapathError::Load(Box::new(source)))
}

/// Loads all programs over maps of their own, and drops both.
pub(super) fn try_load() -> Result<(), DatapathError> {
    lift_memlock()?;
    let object = Ebpf::load(Primitives::chosen().object());
    let mut object = object.map_err(|source| DatapathError::Load(Box::new(source)))?;
    for (dispatcher, program, _) in Hook::ALL.map(Hook::names) {
        load_program(&mut object, dispatcher)?;
        load_program(&mut object, program)?;
    }
    Ok(())
}

pub(super) fn program<'a>(
    object: &'a mut Ebpf,
    name: &'static str,
) -> Result<&'a mut SchedClassifier, DatapathError> {
    object
        .program_mut(name)
        .ok_or(DatapathError::Missing(name))?
        .try_into()
        .map_err(|source| program_error("use", name, source))
}

pub(super) fn load_program<'a>(
    object: &'a mut Ebpf,
    name: &'static str,
) -> Result<&'a mut SchedClassifier, DatapathError> {
    let program = program(object, name)?;
    patiently(|| program.load()).map_err(|source| program_error("load", name, source))?;
    Ok(program)
}

/// Attempts at a load that the kernel interrupts.
const LOADS: u32 = 5;

/// Loads a program and retries on `EAGAIN`, which the verifier returns when a signal is pending (bpf_check in the
/// kernel's verifier.c).
fn patiently(load: impl FnMut() -> Result<(), ProgramError>) -> Result<(), ProgramError> {
    again(load, |error| {
        matches!(error, ProgramError::LoadError { io_error, .. }
            if io_error.raw_os_error() == Some(libc::EAGAIN))
    })
}

fn again<E>(
    mut load: impl FnMut() -> Result<(), E>,
    is_broken_off: impl Fn(&E) -> bool,
) -> Result<(), E> {
    for _ in 1..LOADS {
        match load() {
            Err(error) if is_broken_off(&error) => {}
            loaded => return loaded,
        }
    }
    load()
}

/// The pinned dispatcher if there is one, else the object's, loaded and pinned.
pub(super) fn take_over_dispatcher(
    object: &mut Ebpf,
    name: &'static str,
    pin: &Path,
) -> Result<SchedClassifier, DatapathError> {
    if !pin.exists() {
        load_program(object, name)?
            .pin(pin)
            .map_err(|source| DatapathError::Pin {
                path: pin.to_owned(),
                source,
            })?;
    }
    SchedClassifier::from_pin(pin).map_err(|source| program_error("take over", name, source))
}

pub(super) fn open_map<M: TryFrom<Map, Error = MapError>>(
    path: &Path,
    name: &'static str,
) -> Result<M, DatapathError> {
    MapData::from_pin(path)
        .and_then(Map::from_map_data)
        .and_then(M::try_from)
        .map_err(|source| map_error(name, "open", source))
}

pub(super) fn map_error(map: &'static str, what: &'static str, source: MapError) -> DatapathError {
    DatapathError::Map { map, what, source }
}

pub(super) fn program_error(
    what: &'static str,
    name: &'static str,
    source: ProgramError,
) -> DatapathError {
    DatapathError::Program {
        what,
        name,
        source: Box::new(source),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_load_that_is_broken_off_is_tried_again_and_no_other() {
        for (broken_off, then, tries) in [
            (0, None, 1),
            (2, None, 3),
            (1, Some(libc::EACCES), 2),
            (LOADS + 7, None, LOADS),
        ] {
            let mut count = 0;
            let load = || {
                count += 1;
                match then {
                    _ if count <= broken_off => Err(libc::EAGAIN),
                    Some(errno) => Err(errno),
                    None => Ok(()),
                }
            };
            let loaded = again(load, |errno| *errno == libc::EAGAIN);
            assert_eq!(count, tries);
            assert_eq!(loaded.is_ok(), then.is_none() && broken_off < LOADS);
        }
    }
}
