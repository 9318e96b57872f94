//! The operations that tell a word's old value, each as one instruction: `BPF_FETCH` of Linux 5.12, on arm64 of 5.18.

use core::intrinsics::{AtomicOrdering, atomic_and, atomic_cxchg, atomic_or};

/// Sets bits in a word of map memory; returns the old value.
///
/// # Safety
///
/// As for [`super::add`].
#[inline(always)]
pub(crate) unsafe fn or(word: *mut u64, bits: u64) -> u64 {
    // SAFETY: the caller's promise.
    unsafe { atomic_or::<u64, u64, { AtomicOrdering::Relaxed }>(word, bits) }
}

/// Masks a word of map memory with `bits`; returns the old value.
///
/// # Safety
///
/// As for [`super::add`].
#[inline(always)]
pub(crate) unsafe fn and(word: *mut u64, bits: u64) -> u64 {
    // SAFETY: the caller's promise.
    unsafe { atomic_and::<u64, u64, { AtomicOrdering::Relaxed }>(word, bits) }
}

/// Compare-and-swap on a word of map memory; true on success. Orders the writes before and after it.
///
/// # Safety
///
/// As for [`super::add`].
#[inline(always)]
pub(crate) unsafe fn exchange(word: *mut u64, old: u64, new: u64) -> bool {
    // SAFETY: the caller's promise.
    let (_, was) = unsafe {
        atomic_cxchg::<u64, { AtomicOrdering::SeqCst }, { AtomicOrdering::SeqCst }>(word, old, new)
    };
    was
}

/// Runs plain stores over a word that other CPUs may change meanwhile.
#[inline(always)]
pub(crate) fn overwrite(_word: *mut u64, store: impl FnOnce()) {
    store();
}
