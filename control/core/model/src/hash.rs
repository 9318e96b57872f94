//! The short hash in generated names.

/// FNV-1a of 32 bits, which the `fnv` crate lacks. Names of services, volumes and cgroups derive from it, so it must never change.
#[must_use]
pub fn fnv1a_32(bytes: &[u8]) -> u32 {
    bytes.iter().fold(0x811c_9dc5, |hash, byte| {
        (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193)
    })
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_hash_is_that_of_the_specification() {
        assert_eq!(super::fnv1a_32(b"foobar"), 0xbf9c_f968);
    }
}
