//! The operations that tell a word's old value, under a spin lock that the word's address selects.
//!
//! The locks have a map of their own, since a map with a lock cannot be memory-mapped. Readers take none. A change is an
//! atomic addition of the difference, so it keeps what another CPU stores into the rest of the word meanwhile.

use aya_ebpf::{
    bindings::bpf_spin_lock as SpinLock,
    helpers::generated::{bpf_spin_lock, bpf_spin_unlock},
};
use weft_ebpf_locks::{LOCKS, STRIPES};

use super::add;

#[inline(always)]
fn lock_of(word: *mut u64) -> Option<*mut SpinLock> {
    // The verifier allows no division of a pointer, but of the distance between two.
    let distance = word.addr().wrapping_sub((&raw const LOCKS).addr());
    let stripe = LOCKS.get_ptr_mut((distance % STRIPES) as u32)?;
    Some(stripe.cast())
}

#[inline(always)]
fn locked<T>(lock: *mut SpinLock, act: impl FnOnce() -> T) -> T {
    // SAFETY: a lock in map memory. The verifier checks that it is released, and that nothing is called meanwhile.
    unsafe {
        bpf_spin_lock(lock);
        let result = act();
        bpf_spin_unlock(lock);
        result
    }
}

/// Keeps the bits of `mask`, then sets `bits`; returns the old value.
#[inline(always)]
unsafe fn change(word: *mut u64, mask: u64, bits: u64) -> u64 {
    let Some(lock) = lock_of(word) else {
        return 0;
    };
    // SAFETY: the caller's promise.
    locked(lock, || unsafe {
        let old = word.read_volatile();
        add(word, (old & mask | bits).wrapping_sub(old));
        old
    })
}

/// Sets bits in a word of map memory; returns the old value.
///
/// # Safety
///
/// As for [`add`].
#[inline(never)]
pub(crate) unsafe fn or(word: *mut u64, bits: u64) -> u64 {
    // SAFETY: the caller's promise.
    unsafe { change(word, u64::MAX, bits) }
}

/// Masks a word of map memory with `bits`; returns the old value.
///
/// # Safety
///
/// As for [`add`].
#[inline(never)]
pub(crate) unsafe fn and(word: *mut u64, bits: u64) -> u64 {
    // SAFETY: the caller's promise.
    unsafe { change(word, bits, 0) }
}

/// Compare-and-swap on a word of map memory; true on success. Orders the writes before and after it.
///
/// # Safety
///
/// As for [`add`].
#[inline(never)]
pub(crate) unsafe fn exchange(word: *mut u64, old: u64, new: u64) -> bool {
    let Some(lock) = lock_of(word) else {
        return false;
    };
    // On arm64 an addition orders nothing, and a lock only what is inside. An unlock before a lock is a full barrier.
    locked(lock, || ());
    // SAFETY: the caller's promise.
    let was = locked(lock, || unsafe {
        let was = word.read_volatile() == old;
        if was {
            add(word, new.wrapping_sub(old));
        }
        was
    });
    locked(lock, || ());
    was
}

/// Runs plain stores over a word. Between another CPU's read and its addition, they would corrupt it.
#[inline(always)]
pub(crate) fn overwrite(word: *mut u64, store: impl FnOnce()) {
    if let Some(lock) = lock_of(word) {
        locked(lock, store);
    }
}
