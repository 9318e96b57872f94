//! The desired and actual contents of the kernel's maps, and the writes between them.
//!
//! ```text
//!  table, endpoints, sight --Planner--> KernelState --diff(have, want)--> [Op] --Datapath--> maps
//! ```
//!
//! The [`Planner`] replans only changed services and tracks the entries it touched, so the cost of a change does not
//! grow with the table. Nothing here does I/O or reads a clock. Invariant: applying `diff(a, b)` to `a` gives `b`,
//! after which the diff is empty. Write order matters: a VIP never points to a run or backend that does not exist yet,
//! and a backend loses its flows only after the VIPs have left it.

use std::{
    cmp::Ordering,
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use ebpf_common::layout::{self, Addr, CallerKey, TargetKey, VipKey};

mod counters;
mod desired;
mod indexes;
mod planner;
mod port_sets;
mod room;
mod runs;

pub use desired::{Inputs, NodeEndpoint, PodEndpoint, TunnelDevice};
pub use indexes::DEAD_REST;
pub use planner::Planner;
pub use port_sets::PortSets;
pub use room::{Capacity, Shortage};
pub use runs::RUN_REST;

/// The content of every map that user space writes; flows and counters belong to the kernel.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KernelState {
    /// `CONFIG`.
    pub config: Option<layout::Config>,
    /// `ENDPOINTS`, by the index of the host-side link.
    pub endpoints: BTreeMap<u32, layout::Endpoint>,
    /// `LOCAL`, by address.
    pub local: BTreeMap<Addr, layout::Endpoint>,
    /// `VIPS`.
    pub vips: BTreeMap<VipKey, layout::Vip>,
    /// `CALLERS`.
    pub callers: BTreeMap<CallerKey, u32>,
    /// `SLOTS`, as runs by their first slot.
    pub runs: BTreeMap<u32, Vec<u32>>,
    /// `BACKENDS`; an index that was ever used keeps its generation.
    pub backends: BTreeMap<u32, layout::Backend>,
    /// `TARGETS`.
    pub targets: BTreeMap<TargetKey, u32>,
}

/// One write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    /// Writes `CONFIG`; `None` clears it.
    Config(Option<layout::Config>),
    /// Puts or removes an entry of `ENDPOINTS`.
    Endpoint(u32, Option<layout::Endpoint>),
    /// Puts or removes an entry of `LOCAL`.
    Local(Addr, Option<layout::Endpoint>),
    /// Puts or removes an entry of `VIPS`.
    Vip(VipKey, Option<layout::Vip>),
    /// Puts or removes an entry of `CALLERS`.
    Caller(CallerKey, Option<u32>),
    /// Writes the slots of a run.
    Run(u32, Vec<u32>),
    /// Forgets a run. Its slots are not cleared: no VIP points to them, and a new run may already cover them.
    DropRun(u32),
    /// Writes or clears an element of `BACKENDS`.
    Backend(u32, Option<layout::Backend>),
    /// Puts or removes an entry of `TARGETS`.
    Target(TargetKey, Option<u32>),
}

impl Op {
    /// The write that sets or drops a run.
    fn run(base: u32, slots: Option<&Vec<u32>>) -> Self {
        match slots {
            Some(slots) => Self::Run(base, slots.clone()),
            None => Self::DropRun(base),
        }
    }

    /// Sort key that orders the writes of one diff.
    fn rank(&self) -> u8 {
        let is_open = |vip: &layout::Vip| u8::from(vip.flags & layout::VIP_ANY_PORT != 0);
        match self {
            Self::Config(Some(_))
            | Self::Target(_, Some(_))
            | Self::Caller(_, Some(CallerKey::MEMBER)) => 0,
            Self::Backend(_, Some(backend)) if backend.flags & layout::BACKEND_LIVE != 0 => 1,
            Self::Local(_, Some(_)) | Self::Run(..) => 2,
            // A view precedes its callers, and they precede the VIPs' other entries. Within each, `VIP_ANY_PORT` comes
            // last, or it would serve a declared port that is not written yet.
            Self::Vip(key, Some(vip)) if key.view != 0 => 3 + is_open(vip),
            Self::Caller(_, Some(_)) => 5,
            Self::Endpoint(_, Some(_)) => 6,
            Self::Vip(_, Some(vip)) => 7 + is_open(vip),
            Self::Vip(_, None) => 9,
            Self::Endpoint(_, None) | Self::Local(_, None) | Self::Caller(_, None) => 10,
            Self::Backend(..) | Self::Target(_, None) => 11,
            Self::DropRun(_) => 12,
            Self::Config(None) => 13,
        }
    }
}

/// The shortest list of writes that turns `have` into `want`, in an order that is safe at every step.
#[must_use]
pub fn diff(have: &KernelState, want: &KernelState) -> Vec<Op> {
    let mut ops = Vec::new();
    if have.config != want.config {
        ops.push(Op::Config(want.config));
    }
    merge(&have.endpoints, &want.endpoints, |key, value| {
        ops.push(Op::Endpoint(*key, value.copied()));
    });
    merge(&have.local, &want.local, |key, value| {
        ops.push(Op::Local(*key, value.copied()));
    });
    merge(&have.vips, &want.vips, |key, value| {
        ops.push(Op::Vip(*key, value.copied()));
    });
    merge(&have.callers, &want.callers, |key, value| {
        ops.push(Op::Caller(*key, value.copied()));
    });
    merge(&have.backends, &want.backends, |key, value| {
        ops.push(Op::Backend(*key, value.copied()));
    });
    merge(&have.targets, &want.targets, |key, value| {
        ops.push(Op::Target(*key, value.copied()));
    });
    merge(&have.runs, &want.runs, |key, value| {
        ops.push(Op::run(*key, value));
    });
    ops.sort_by_key(Op::rank);
    ops
}

/// Calls `change` for every key whose value differs, with the value that it should have.
fn merge<K: Ord, V: PartialEq>(
    have: &BTreeMap<K, V>,
    want: &BTreeMap<K, V>,
    mut change: impl FnMut(&K, Option<&V>),
) {
    let (mut have, mut want) = (have.iter().peekable(), want.iter().peekable());
    loop {
        let order = match (have.peek(), want.peek()) {
            (None, None) => return,
            (Some(_), None) => Ordering::Less,
            (None, Some(_)) => Ordering::Greater,
            (Some((a, _)), Some((b, _))) => a.cmp(b),
        };
        let had = if order.is_le() { have.next() } else { None };
        let wanted = if order.is_ge() { want.next() } else { None };
        let (had_value, value) = (had.map(|(_, v)| v), wanted.map(|(_, v)| v));
        if had_value != value
            && let Some((key, _)) = had.or(wanted)
        {
            change(key, value);
        }
    }
}

/// Keys whose actual and desired values may differ.
#[derive(Clone, Debug, Default)]
struct DirtyKeys {
    endpoints: BTreeSet<u32>,
    local: BTreeSet<Addr>,
    vips: BTreeSet<VipKey>,
    callers: BTreeSet<CallerKey>,
    runs: BTreeSet<u32>,
    backends: BTreeSet<u32>,
    targets: BTreeSet<TargetKey>,
}

impl DirtyKeys {
    /// [`diff`] of two states that are the same but for these entries and `CONFIG`.
    fn diff(&self, have: &KernelState, want: &KernelState) -> Vec<Op> {
        let mut ops = Vec::new();
        if have.config != want.config {
            ops.push(Op::Config(want.config));
        }
        changes(
            &self.endpoints,
            (&have.endpoints, &want.endpoints),
            |key, value| {
                ops.push(Op::Endpoint(*key, value.copied()));
            },
        );
        changes(&self.local, (&have.local, &want.local), |key, value| {
            ops.push(Op::Local(*key, value.copied()));
        });
        changes(&self.vips, (&have.vips, &want.vips), |key, value| {
            ops.push(Op::Vip(*key, value.copied()));
        });
        changes(
            &self.callers,
            (&have.callers, &want.callers),
            |key, value| {
                ops.push(Op::Caller(*key, value.copied()));
            },
        );
        changes(
            &self.backends,
            (&have.backends, &want.backends),
            |key, value| {
                ops.push(Op::Backend(*key, value.copied()));
            },
        );
        changes(
            &self.targets,
            (&have.targets, &want.targets),
            |key, value| {
                ops.push(Op::Target(*key, value.copied()));
            },
        );
        changes(&self.runs, (&have.runs, &want.runs), |key, value| {
            ops.push(Op::run(*key, value));
        });
        ops.sort_by_key(Op::rank);
        ops
    }
}

/// [`merge`] over some keys only.
fn changes<K: Ord, V: PartialEq>(
    keys: &BTreeSet<K>,
    (have, want): (&BTreeMap<K, V>, &BTreeMap<K, V>),
    mut change: impl FnMut(&K, Option<&V>),
) {
    for key in keys {
        let (had, wanted) = (have.get(key), want.get(key));
        if had != wanted {
            change(key, wanted);
        }
    }
}

impl KernelState {
    /// Does to the model what a [`Datapath`](crate::datapath::Datapath) does to the maps.
    pub fn apply(&mut self, op: &Op) {
        fn put<K: Ord + Clone, V: Clone>(map: &mut BTreeMap<K, V>, key: &K, value: Option<&V>) {
            match value {
                Some(value) => drop(map.insert(key.clone(), value.clone())),
                None => drop(map.remove(key)),
            }
        }
        match op {
            Op::Config(config) => self.config = *config,
            Op::Endpoint(key, value) => put(&mut self.endpoints, key, value.as_ref()),
            Op::Local(key, value) => put(&mut self.local, key, value.as_ref()),
            Op::Vip(key, value) => put(&mut self.vips, key, value.as_ref()),
            Op::Caller(key, value) => put(&mut self.callers, key, value.as_ref()),
            Op::Run(base, slots) => put(&mut self.runs, base, Some(slots)),
            Op::DropRun(base) => put(&mut self.runs, base, None),
            Op::Backend(key, value) => put(&mut self.backends, key, value.as_ref()),
            Op::Target(key, value) => put(&mut self.targets, key, value.as_ref()),
        }
    }
}

/// Access control from endpoints to services, both by number.
pub trait Permits: fmt::Debug {
    /// True for an unknown service.
    fn may_call(&self, caller: CallerKey, backend: u32, proto: u8, port_be: u16) -> bool;
}

#[cfg(test)]
mod tests;
