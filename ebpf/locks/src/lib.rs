//! The map of the portable object's spin locks.
//!
//! The kernel finds a lock by BTF, which comes from debug information. Only this crate has that, which keeps 1.8 MB out of
//! the object.
#![no_std]

use aya_ebpf::{bindings::bpf_spin_lock, btf_maps::Array, macros::btf_map};

/// A prime, so that cells of any size use all locks.
pub const STRIPES: usize = 251;

/// A lock with a cache line to itself.
#[repr(C)]
pub struct Stripe {
    lock: bpf_spin_lock,
    pad: [u32; 15],
}

#[btf_map]
pub static LOCKS: Array<Stripe, STRIPES> = Array::new();
