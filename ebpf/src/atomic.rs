//! The atomic operations that the programs need. Every kernel can add; the portable object builds the others from that.

use core::intrinsics::{AtomicOrdering, atomic_xadd};

#[cfg(feature = "portable")]
mod locked;
#[cfg(not(feature = "portable"))]
mod native;

#[cfg(feature = "portable")]
pub(crate) use self::locked::{and, exchange, or, overwrite};
#[cfg(not(feature = "portable"))]
pub(crate) use self::native::{and, exchange, or, overwrite};

/// Adds to a word of map memory.
///
/// # Safety
///
/// `word` is aligned and lies in map memory.
#[inline(always)]
pub(crate) unsafe fn add(word: *mut u64, value: u64) {
    // SAFETY: the caller's promise.
    let _ = unsafe { atomic_xadd::<u64, u64, { AtomicOrdering::Relaxed }>(word, value) };
}

/// Adds to half a word atomically.
///
/// # Safety
///
/// As for [`add`].
#[inline(always)]
pub(crate) unsafe fn add32(word: *mut u32, value: u32) {
    // SAFETY: the caller's promise.
    let _ = unsafe { atomic_xadd::<u32, u32, { AtomicOrdering::Relaxed }>(word, value) };
}
