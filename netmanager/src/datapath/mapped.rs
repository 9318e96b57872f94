//! An array map, memory-mapped and shared with the eBPF programs.

use std::{num::NonZeroUsize, os::fd::AsFd, path::Path, ptr::NonNull};

use aya::maps::{MapData, MapError};
use nix::sys::mman::{MapFlags, ProtFlags, mmap, munmap};

use super::{DatapathError, object::map_error};

#[derive(Debug)]
pub(super) struct Mapped<T> {
    name: &'static str,
    memory: NonNull<T>,
    count: u32,
}

// SAFETY: the memory is shared with the kernel's CPUs anyway: it is only read volatile and changed by atomic operations.
unsafe impl<T> Send for Mapped<T> {}
// SAFETY: as above.
unsafe impl<T> Sync for Mapped<T> {}

impl<T> Mapped<T> {
    /// The kernel aligns each element of an array to eight bytes.
    const STRIDE: usize = size_of::<T>().next_multiple_of(8);

    /// Opens the map that is pinned at `path`.
    pub(super) fn open(name: &'static str, path: &Path) -> Result<Self, DatapathError> {
        let data = MapData::from_pin(path).map_err(|source| map_error(name, "open", source))?;
        Self::new(name, &data)
    }

    /// Refuses a map whose values have another size. The mapping outlives the descriptor.
    pub(super) fn new(name: &'static str, data: &MapData) -> Result<Self, DatapathError> {
        let failed = |what| move |source| map_error(name, what, source);
        let info = data.info().map_err(failed("query it"))?;
        let (size, count) = (info.value_size() as usize, info.max_entries());
        let expected = size_of::<T>();
        if size != expected {
            let source = MapError::InvalidValueSize { size, expected };
            return Err(failed("open")(source));
        }
        let bytes =
            NonZeroUsize::new(Self::STRIDE * count as usize).expect("no map has no elements");
        let access = ProtFlags::PROT_READ | ProtFlags::PROT_WRITE;
        let fd = data.fd().as_fd();
        // SAFETY: a new mapping where the kernel likes; nothing else is touched.
        let memory = unsafe { mmap(None, bytes, access, MapFlags::MAP_SHARED, fd, 0) };
        let memory = memory.map_err(|source| DatapathError::Batch {
            map: name,
            what: "mmap it",
            source: source.into(),
        })?;
        Ok(Self {
            name,
            memory: memory.cast(),
            count,
        })
    }

    pub(super) const fn len(&self) -> u32 {
        self.count
    }

    /// An element, valid for as long as `self`.
    pub(super) fn at(&self, index: u32) -> Option<NonNull<T>> {
        // SAFETY: within the mapping, which holds `count` elements.
        (index < self.count).then(|| unsafe { self.memory.byte_add(Self::STRIDE * index as usize) })
    }
}

impl<T> Drop for Mapped<T> {
    fn drop(&mut self) {
        // SAFETY: this mapping, of which nothing is borrowed any more.
        let unmapped = unsafe { munmap(self.memory.cast(), Self::STRIDE * self.count as usize) };
        if let Err(error) = unmapped {
            tracing::warn!(%error, map = self.name, "failed to unmap an eBPF map from memory");
        }
    }
}
