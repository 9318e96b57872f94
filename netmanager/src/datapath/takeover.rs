//! Switches a node to this version's programs and keeps its predecessor's state.
//!
//! ```text
//!  <bpffs>/v<LAYOUT>/maps/NAME    the maps of the running version
//!                   /next/NAME    those that it is about to move to
//! ```
//!
//! If the maps have the wanted sizes, the programs are loaded over them. Otherwise new maps are
//! created, unchanged ones are shared, the rest is copied, and the slots of `PROGRAMS` are switched in one update for
//! all links. Flows begin all the time, so they are copied in passes:
//!
//! ```text
//!  all ---- hold ---- exact ---- switch ---- late ---- release
//! ```
//!
//! While a node holds ([`CONFIG_HOLD_NEW`]), a packet that would begin a flow goes back to the end of its link's
//! queue: it waits for the milliseconds that the exact pass takes, and is lost to nobody. The late pass
//! brings what the old programs noted of a flow after the exact pass: without it, a connection whose handshake or end fell
//! into these milliseconds would be half open, or open for ever.
//! A hold ends by itself after [`HOLD`], should this process die.

use std::{
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use aya::{
    Ebpf,
    maps::{MapData, MapInfo, ProgramArray, Queue},
};
use ebpf_common::layout::{CONFIG_HOLD_NEW, Config, LAYOUT_VERSION};
use netmanager_api::causes::chain;
use nix::time::{ClockId, clock_gettime};

use super::{
    DatapathError, Hook, Sizes,
    batch::Batch,
    bpffs,
    carry::{self, Pass},
    flow_table::now_s,
    object::{MAPS, entries, load, load_program, map_error, open_map, program, program_error},
    places::{DirectFlows, FLOWS_DIRECT},
    raw::Raw,
    retired, running,
    stem::{self, PROGRAMS},
};

/// Maximum duration of a hold. A pass over full maps takes a tenth of it.
const HOLD: Duration = Duration::from_secs(2);
/// `enum membarrier_cmd` in `linux/membarrier.h`.
const MEMBARRIER_CMD_GLOBAL: libc::c_long = 1;
/// The queue of evictable connections.
const AGEING: &str = "AGEING";

/// A directory of pinned maps.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Set {
    maps: PathBuf,
}

impl Set {
    fn of(bpffs: &Path, folder: &str) -> Self {
        Self {
            maps: bpffs.join(format!("v{LAYOUT_VERSION}")).join(folder),
        }
    }

    fn info(&self, name: &'static str) -> Result<Option<MapInfo>, DatapathError> {
        let path = self.maps.join(name);
        if !path.exists() {
            return Ok(None);
        }
        MapInfo::from_pin(path)
            .map(Some)
            .map_err(|source| map_error(name, "query it", source))
    }

    /// The one that the running programs use; `None` where there is none.
    fn running(bpffs: &Path) -> Result<Option<Self>, DatapathError> {
        let mut found = Vec::new();
        for folder in ["maps", "next"] {
            let set = Self::of(bpffs, folder);
            if let Some(flows) = set.info("FLOWS")? {
                found.push((set, flows.id()));
            }
        }
        if found.len() > 1 {
            let used = running::maps(bpffs)?;
            let position = found.iter().position(|(_, id)| used.contains(id));
            return Ok(Some(found.swap_remove(position.unwrap_or(0)).0));
        }
        Ok(found.pop().map(|(set, _)| set))
    }

    /// Whether a map of this set is as one of `sizes` and of this key and value would be.
    fn fits(
        &self,
        (name, key, value): (&'static str, usize, usize),
        sizes: &Sizes,
    ) -> Result<bool, DatapathError> {
        let Some(info) = self.info(name)? else {
            return Ok(false);
        };
        // A new map would lose the counts of open flows.
        let may_be_larger = matches!(name, "ACCOUNTS" | "SETTLED");
        let has =
            |wanted| info.max_entries() == wanted || may_be_larger && info.max_entries() > wanted;
        Ok(
            (info.key_size() as usize, info.value_size() as usize) == (key, value)
                && entries(name, sizes).is_none_or(has),
        )
    }

    /// Writes the hold into `CONFIG`, until `until`.
    fn hold(&self, flags: u32, until: Duration) -> Result<(), DatapathError> {
        let map: Batch<u32, Raw<Config>> = Batch::open("CONFIG", &self.maps.join("CONFIG"))?;
        let mut configs = Vec::new();
        map.each(|_, config| {
            configs.push(Raw(Config {
                flags: config.0.flags & !CONFIG_HOLD_NEW | flags,
                hold_until_s: until.as_secs() as u32,
                ..config.0
            }));
        })?;
        map.put(&[0], &configs)
    }
}

/// Puts this version's programs in charge, over maps of `sizes`; gives the folder of the maps, and the object, whose
/// dispatchers may be needed.
pub(super) fn take_over(bpffs: &Path, sizes: &Sizes) -> Result<(Ebpf, PathBuf), DatapathError> {
    retired::remove_splice(bpffs)?;
    let own = Set::of(bpffs, "maps");
    bpffs::directory(&own.maps)?;
    let next = Set::of(bpffs, "next");
    let running = Set::running(bpffs)?;
    if running.as_ref() == Some(&next) {
        // A predecessor switched and was killed before it could rename.
        replace(&next, &own)?;
    }
    bpffs::remove(&next.maps)?;
    if running.is_none() {
        // Any pins here are from a start that did not finish.
        bpffs::remove(&own.maps)?;
        bpffs::directory(&own.maps)?;
    }
    let object = if is_as_wanted(&own, sizes)? {
        let mut object = load(&own.maps, bpffs, sizes)?;
        for hook in Hook::ALL {
            load_program(&mut object, hook.names().1)?;
        }
        switch(bpffs, &mut object)?;
        object
    } else {
        carry::check_room(&own.maps, sizes)?;
        move_to(bpffs, (&own, &next), sizes)?
    };
    retired::remove_aliases(bpffs)?;
    Ok((object, own.maps))
}

/// Prepares a node for the NetManager of the previous release. That release has the same map layout, so nothing moves.
///
/// # Errors
/// When a NetManager runs, or nothing is pinned.
pub fn hand_back(bpffs: &Path) -> Result<(), DatapathError> {
    let _lock = bpffs::lock(bpffs)?;
    Set::running(bpffs)?.ok_or_else(|| DatapathError::NothingRuns(bpffs.to_owned()))?;
    tracing::info!(
        "the eBPF maps need no conversion for a downgrade: start the previous release's NetManager"
    );
    Ok(())
}

fn is_as_wanted(set: &Set, sizes: &Sizes) -> Result<bool, DatapathError> {
    for map in MAPS {
        // One that is not there yet is made by the load.
        if map.0 != PROGRAMS && set.info(map.0)?.is_some() && !set.fits(map, sizes)? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Moves a node from one set of maps to another; nothing has changed where it fails before the switch.
fn move_to(
    bpffs: &Path,
    (source, next): (&Set, &Set),
    sizes: &Sizes,
) -> Result<Ebpf, DatapathError> {
    bpffs::directory(&next.maps)?;
    let started = Instant::now();
    let moved = prepare(bpffs, (source, next), sizes).and_then(|(mut object, flows)| {
        let moved = exchange(bpffs, &mut object, (source, next), flows);
        // Release the hold, whatever the result.
        if let Err(error) = source.hold(0, Duration::ZERO) {
            tracing::warn!(
                error = chain(&error),
                "failed to end the pause on new flows after an eBPF map migration: the pause will time out"
            );
        }
        moved.map(|(count, held)| (object, count, held))
    });
    let (object, flows, held) = match moved {
        Ok(moved) => moved,
        Err(error) => {
            bpffs::remove(&next.maps)?;
            return Err(error);
        }
    };
    replace(next, source)?;
    tracing::info!(
        flows,
        ms = started.elapsed().as_millis() as u64,
        held_ms = held.as_millis() as u64,
        "migrated the node to new eBPF maps"
    );
    Ok(object)
}

/// Makes the maps of `next`, loads the programs over them, and copies all but the flows that begin from now on.
/// The flows that are still to be moved are given back; `None` where their maps are shared.
fn prepare(
    bpffs: &Path,
    (source, next): (&Set, &Set),
    sizes: &Sizes,
) -> Result<(Ebpf, Option<carry::Flows>), DatapathError> {
    let mut copied = Vec::new();
    for map in MAPS {
        let (name, _, _) = map;
        if name == PROGRAMS || source.info(name)?.is_none() {
            continue;
        }
        // Connections in direct slots move to `FLOWS`, so that map must be migrated too.
        let is_awaited = name == carry::FLOWS[0] && copied.contains(&FLOWS_DIRECT);
        if is_awaited || !source.fits(map, sizes)? {
            copied.push(name);
            continue;
        }
        MapData::from_pin(source.maps.join(name))
            .map_err(|error| map_error(name, "open", error))?
            .pin(next.maps.join(name))
            .map_err(|error| DatapathError::Pin {
                path: next.maps.join(name),
                source: error,
            })?;
    }
    let is_asked = next.maps.join(FLOWS_DIRECT).exists();
    let mut object = load(&next.maps, bpffs, sizes)?;
    if !is_asked {
        // All connections are brought to `FLOWS`.
        DirectFlows::open(&next.maps)?.ask_flows(now_s());
    }
    for hook in Hook::ALL {
        load_program(&mut object, hook.names().1)?;
    }
    let (from, to) = (&source.maps, &next.maps);
    let (flows, tables): (Vec<_>, Vec<_>) = copied
        .into_iter()
        .partition(|name| carry::FLOWS.contains(name));
    for name in tables {
        carry::table(name, from, to, sizes)?;
    }
    if flows.is_empty() {
        return Ok((object, None));
    }
    let mut flows = carry::Flows::open(&flows, from, to)?;
    flows.pass(Pass::All)?;
    Ok((object, Some(flows)))
}

/// Holds, brings the last flows over and switches. Gives how many flows there were, and how long new ones waited.
fn exchange(
    bpffs: &Path,
    object: &mut Ebpf,
    (source, next): (&Set, &Set),
    flows: Option<carry::Flows>,
) -> Result<(usize, Duration), DatapathError> {
    let Some(mut flows) = flows else {
        return switch(bpffs, object).map(|()| (0, Duration::ZERO));
    };
    let now = clock_gettime(ClockId::CLOCK_MONOTONIC)
        .map(Duration::from)
        .expect("every Linux has a monotonic clock");
    let started = Instant::now();
    source.hold(CONFIG_HOLD_NEW, now + HOLD)?;
    wait_for_programs();
    let count = flows.pass(Pass::Exact)?;
    switch(bpffs, object)?;
    wait_for_programs();
    let late = flows.pass(Pass::Late);
    if let Err(error) = late.and_then(|_| queue(next, &flows.giving_way())) {
        // There is no way back: the flows of the last milliseconds are lost.
        tracing::error!(
            error = chain(&error),
            "failed to copy the latest flows to the new eBPF maps"
        );
    }
    Ok((count, started.elapsed()))
}

/// Queues opening and closed connections from `FLOWS_DIRECT` for eviction: else they would keep their room for a minute each,
/// and a full table could begin none.
fn queue(next: &Set, keys: &[carry::Key]) -> Result<(), DatapathError> {
    if keys.is_empty() {
        return Ok(());
    }
    let mut ageing: Queue<MapData, carry::Key> = open_map(&next.maps.join(AGEING), AGEING)?;
    for key in keys {
        if ageing.push(key, 0).is_err() {
            break; // It is full: what is not in it is collected by its age.
        }
    }
    Ok(())
}

/// Waits until every program that runs now has ended: one that began before a hold or a switch may still write.
fn wait_for_programs() {
    // It waits for an RCU grace period, and programs run inside RCU's read side. Where it is refused, 20 ms are
    // longer than any program runs.
    // SAFETY: a system call with three integers and no memory.
    let result = unsafe { libc::syscall(libc::SYS_membarrier, MEMBARRIER_CMD_GLOBAL, 0, 0) };
    if result < 0 {
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Puts the programs of `object` into their slots.
fn switch(bpffs: &Path, object: &mut Ebpf) -> Result<(), DatapathError> {
    let earlier = running::pin(bpffs, program(object, Hook::Pod.names().1)?)?;
    let mut programs: ProgramArray<MapData> = open_map(&stem::programs(bpffs), PROGRAMS)?;
    for hook in Hook::ALL {
        let (_, name, slot) = hook.names();
        let fd = program(object, name)?
            .fd()
            .map_err(|source| program_error("load", name, source))?;
        programs
            .set(slot, fd, 0)
            .map_err(|source| map_error(PROGRAMS, "switch", source))?;
    }
    for pin in earlier {
        // The switch is done; the next one removes a pin that stays.
        let _ = bpffs::unpin(&pin);
    }
    Ok(())
}

/// Replaces the maps of `target` with those of `next`.
fn replace(next: &Set, target: &Set) -> Result<(), DatapathError> {
    bpffs::remove(&target.maps)?;
    bpffs::rename(&next.maps, &target.maps)
}
