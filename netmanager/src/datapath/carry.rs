//! Copies map contents into maps of another size while packets flow.
//!
//! What user space writes is copied once. Flows are the kernel's: they are copied in passes ([`flows`]).

use std::path::Path;

use ebpf_common::layout::{self, Flow, FlowKey};

use super::{
    DatapathError, Sizes,
    batch::Batch,
    object::{callers, entries},
    places::{DirectFlows, FLOWS_DIRECT},
    raw::Raw,
};

mod flows;

pub(super) use flows::{Flows, Key, Pass};

const VIP: usize = size_of::<layout::Vip>();
const FLOW: usize = size_of::<Flow>();
const KEY: usize = size_of::<FlowKey>();
pub(super) const FLOWS: [&str; 2] = ["FLOWS", "FLOWS_LRU"];

/// Copies the entries that are kept; values have `N` bytes.
fn copy<K: aya::Pod, const N: usize>(
    name: &'static str,
    from: &Path,
    to: &Path,
    is_kept: impl Fn(&K) -> bool,
) -> Result<(), DatapathError> {
    let from: Batch<K, [u8; N]> = Batch::open(name, &from.join(name))?;
    let to: Batch<K, [u8; N]> = Batch::open(name, &to.join(name))?;
    let (mut keys, mut values) = (Vec::new(), Vec::new());
    from.each(|key, value| {
        if is_kept(&key) {
            keys.push(key);
            values.push(value);
        }
    })?;
    if keys.is_empty() {
        return Ok(());
    }
    to.put(&keys, &values)
}

/// Rejects sizes below current usage.
pub(super) fn check_room(maps: &Path, sizes: &Sizes) -> Result<(), DatapathError> {
    let mut needs = [
        ("--vips", sizes.vips, 0),
        ("--slots", sizes.slots, 0),
        ("--backends", sizes.backends, 0),
        ("--endpoints", sizes.endpoints, 0),
        ("--flows", sizes.flows, 0),
    ];
    let [vips, slots, backends, endpoints, flows] = &mut needs;
    Batch::<[u8; 20], Raw<layout::Vip>>::open("VIPS", &maps.join("VIPS"))?.each(
        |_, Raw(vip)| {
            vips.2 += 1;
            slots.2 = slots.2.max(vip.slot_base.saturating_add(vip.run_length()));
        },
    )?;
    Batch::<u32, Raw<layout::Backend>>::open("BACKENDS", &maps.join("BACKENDS"))?.each(
        |index, backend| {
            if backend.0.flags != 0 {
                backends.2 = backends.2.max(index + 1);
            }
        },
    )?;
    Batch::<u32, [u8; size_of::<layout::Endpoint>()]>::open("ENDPOINTS", &maps.join("ENDPOINTS"))?
        .each(|_, _| endpoints.2 += 1)?;
    flows.2 = count(&Batch::<Key, [u8; FLOW]>::open(
        "FLOWS",
        &maps.join("FLOWS"),
    )?)?;
    for name in ["CALLERS", "ADMITS"]
        .into_iter()
        .filter(|it| maps.join(it).exists())
    {
        let used = count(&Batch::<[u8; 8], u32>::open(name, &maps.join(name))?)?;
        if used > callers(sizes.vips) {
            vips.2 = vips.2.max(used.div_ceil(8));
        }
    }
    if maps.join("TARGETS").exists() {
        let used = count(&Batch::<[u8; 12], u32>::open(
            "TARGETS",
            &maps.join("TARGETS"),
        )?)?;
        backends.2 = backends.2.max(used);
    }
    if maps.join(FLOWS_DIRECT).exists() {
        let places = DirectFlows::open(maps)?;
        if entries(FLOWS_DIRECT, sizes) != Some(places.len()) {
            flows.2 += places.all().count() as u32;
        }
    }
    match needs.into_iter().find(|(_, given, used)| used > given) {
        Some((option, given, used)) => Err(DatapathError::NoRoom {
            option,
            given,
            used,
        }),
        None => Ok(()),
    }
}

fn count<K: aya::Pod, V: aya::Pod>(map: &Batch<K, V>) -> Result<u32, DatapathError> {
    let mut count = 0;
    map.each(|_, _| count += 1)?;
    Ok(count)
}

/// Copies a map that user space writes, from one folder to another. What does not fit was checked to be
/// unused.
pub(super) fn table(
    name: &'static str,
    from: &Path,
    to: &Path,
    sizes: &Sizes,
) -> Result<(), DatapathError> {
    const ENDPOINT: usize = size_of::<layout::Endpoint>();
    const BACKEND: usize = size_of::<layout::Backend>();
    const CALLER: usize = size_of::<layout::CallerKey>();
    const TARGET: usize = size_of::<layout::TargetKey>();
    let size = entries(name, sizes).unwrap_or(u32::MAX);
    let is_inside = |index: &u32| *index < size;
    match name {
        "VIPS" => copy::<[u8; 20], VIP>(name, from, to, |_| true),
        "ENDPOINTS" => copy::<u32, ENDPOINT>(name, from, to, |_| true),
        "LOCAL" => copy::<[u8; 16], ENDPOINT>(name, from, to, |_| true),
        "CALLERS" | "ADMITS" => copy::<[u8; CALLER], 4>(name, from, to, |_| true),
        "TARGETS" => copy::<[u8; TARGET], 4>(name, from, to, |_| true),
        "SLOTS" => copy::<u32, 4>(name, from, to, is_inside),
        "BACKENDS" => copy::<u32, BACKEND>(name, from, to, is_inside),
        // Counters begin anew, as after a reboot, and paths are measured again.
        _ => Ok(()),
    }
}
