//! The global allocator: glibc's for its small footprint, except that a lead switches to the faster mimalloc at
//! startup.
//!
//! A lead allocates thousands of small values per change, on several threads; with glibc that takes a seventh of its
//! CPU time. An agent does not, and mimalloc would double its memory.

#![expect(
    unsafe_code,
    reason = "what every allocator is; which of two one is, is decided while the program runs"
)]

use std::{
    alloc::{GlobalAlloc, Layout, System},
    ptr,
    sync::atomic::{AtomicBool, Ordering},
};

use libmimalloc_sys::{mi_is_in_heap_region, mi_malloc, mi_realloc, mi_zalloc};
use mimalloc::MiMalloc;

/// The alignment that malloc guarantees for blocks at least this large: C's `max_align_t`. With an explicit alignment,
/// mimalloc is slower and over-allocates.
const ALIGNED: usize = 16;

#[global_allocator]
static HEAP: Heap = Heap {
    is_fast: AtomicBool::new(false),
};

/// Allocates from the selected allocator, and returns each block to the one that allocated it.
struct Heap {
    is_fast: AtomicBool,
}

/// Switches new allocations to mimalloc.
pub(crate) fn be_fast() {
    HEAP.is_fast.store(true, Ordering::Relaxed);
}

impl Heap {
    fn is_fast(&self) -> bool {
        self.is_fast.load(Ordering::Relaxed)
    }
}

/// Whether malloc's default alignment satisfies `layout`.
fn is_plain(layout: Layout) -> bool {
    layout.align() <= ALIGNED && layout.align() <= layout.size()
}

/// Whether mimalloc allocated this block.
fn is_fast(given: *const u8) -> bool {
    // SAFETY: the call only looks the address up and never dereferences it.
    unsafe { mi_is_in_heap_region(given.cast()) }
}

// SAFETY: both are valid allocators, and each frees only its own blocks.
unsafe impl GlobalAlloc for Heap {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller's guarantees are those that both allocators require.
        unsafe {
            match self.is_fast() {
                true if is_plain(layout) => mi_malloc(layout.size()).cast(),
                true => MiMalloc.alloc(layout),
                false => System.alloc(layout),
            }
        }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller's guarantees are those that both allocators require.
        unsafe {
            match self.is_fast() {
                true if is_plain(layout) => mi_zalloc(layout.size()).cast(),
                true => MiMalloc.alloc_zeroed(layout),
                false => System.alloc_zeroed(layout),
            }
        }
    }

    unsafe fn dealloc(&self, given: *mut u8, layout: Layout) {
        // SAFETY: the block returns to the allocator that allocated it.
        unsafe {
            match self.is_fast() && is_fast(given) {
                true => MiMalloc.dealloc(given, layout),
                false => System.dealloc(given, layout),
            }
        }
    }

    unsafe fn realloc(&self, given: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        // SAFETY: each allocator resizes only its own blocks. A glibc block from before the switch moves to mimalloc:
        // the copy fits both blocks, and the new block is not aliased.
        unsafe {
            let grown = Layout::from_size_align_unchecked(size, layout.align());
            match (self.is_fast(), self.is_fast() && is_fast(given)) {
                (false, _) => System.realloc(given, layout, size),
                (true, true) if is_plain(grown) => mi_realloc(given.cast(), size).cast(),
                (true, true) => MiMalloc.realloc(given, layout, size),
                (true, false) => {
                    let moved = self.alloc(grown);
                    if !moved.is_null() {
                        ptr::copy_nonoverlapping(given, moved, layout.size().min(size));
                        System.dealloc(given, layout);
                    }
                    moved
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_block_of_one_allocator_is_grown_and_freed_while_the_other_allocates() {
        let mut before: Vec<Vec<u8>> = (0..100).map(|length| vec![7; length * 100]).collect();
        be_fast();
        let after = vec![8_u8; 1000];
        assert!(is_fast(after.as_ptr()));
        for (length, value) in before.iter_mut().enumerate() {
            value.extend_from_slice(&after);
            assert_eq!(value.len(), length * 100 + 1000);
            assert!(value[..length * 100].iter().all(|it| *it == 7));
            value.truncate(length * 100 / 2);
            value.shrink_to_fit();
        }
        before.drain(..50);
        drop((before, after));
        for align in (0..9).map(|power| 1_usize << power) {
            for size in 1..200 {
                let layout = Layout::from_size_align(size, align).unwrap();
                // SAFETY: the block is freed with its current layout.
                unsafe {
                    let given = HEAP.alloc(layout);
                    let grown = HEAP.realloc(given, layout, 2 * size);
                    let layout = Layout::from_size_align(2 * size, align).unwrap();
                    let zeroed = HEAP.alloc_zeroed(layout);
                    for block in [given, grown, zeroed] {
                        assert!(block.addr().is_multiple_of(align), "{layout:?}");
                    }
                    HEAP.dealloc(grown, layout);
                    HEAP.dealloc(zeroed, layout);
                }
            }
        }
    }
}
