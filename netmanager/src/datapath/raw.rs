//! The layout's types as the plain bytes that maps hold.

use ebpf_common::{
    call::{OutcomeKey, Outcomes},
    layout::{
        Account, Addr, Arrival, Backend, CallerKey, Config, Count, Endpoint, Exchange, Flow,
        FlowKey, LogConfig, LogState, Peer, RefusedKey, Settled, TargetKey, Traffic, TrafficKey,
        Vip, VipKey,
    },
};

/// A newtype that lets a layout type implement `Pod` despite the orphan rule.
#[derive(Clone, Copy)]
#[repr(transparent)]
pub(super) struct Raw<T>(pub(super) T);

macro_rules! plain {
    ($($name:ident),*) => {$(
        // SAFETY: `repr(transparent)` over a `repr(C)` struct of integers without padding (asserted by size in
        // `ebpf_common`), so every byte is initialized and every bit pattern is a value.
        unsafe impl aya::Pod for Raw<$name> {}
    )*};
}
plain!(
    Account, Addr, Arrival, Backend, CallerKey, Config, Count, Endpoint, Exchange, Flow, FlowKey,
    LogConfig, LogState, OutcomeKey, Outcomes, Peer, RefusedKey, Settled, TargetKey, Traffic,
    TrafficKey, Vip, VipKey
);

/// The bytes of a layout type.
pub(super) fn bytes_of<T, const N: usize>(value: &T) -> [u8; N]
where
    Raw<T>: aya::Pod,
{
    const { assert!(size_of::<T>() == N) }
    // SAFETY: of that size, and plain initialized bytes (`Pod`).
    unsafe { std::ptr::from_ref(value).cast::<[u8; N]>().read() }
}
