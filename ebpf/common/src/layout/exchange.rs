//! The input of the portable object's program `weft_exchange`.

/// The value of [`Exchange::map`] for `CALLS`.
pub const EXCHANGE_CALLS: u32 = 0;
/// The same for `FLOWS_DIRECT`.
pub const EXCHANGE_FLOWS: u32 = 1;

/// A compare-and-swap on the state word of a cell.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
#[repr(C)]
pub struct Exchange {
    /// Zeros, where the kernel looks for an Ethernet header.
    pub header: [u64; 2],
    pub old: u64,
    pub new: u64,
    pub map: u32,
    pub index: u32,
}

const _: () = assert!(size_of::<Exchange>() == 40);
