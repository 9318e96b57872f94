//! The buckets of response times: four to each power of two, from 64 us to 134 s.

/// The number of buckets. The last also takes all longer times.
pub const BUCKETS: usize = 88;
/// The width of the first four buckets, as a power of two of microseconds.
const UNIT_SHIFT: u32 = 4;

/// The bucket of a time in microseconds.
#[must_use]
#[inline(always)]
pub const fn bucket(time_us: u32) -> usize {
    let units = (time_us >> UNIT_SHIFT) as u64;
    // BPF has no instruction that counts leading zeroes, and a branch would double the verifier's paths.
    let (mut rest, mut shift) = (units, 0);
    let mut step = 16;
    while step > 0 {
        let taken = ((4 << step) - 1_u64).wrapping_sub(rest) >> 63;
        rest >>= taken * step;
        shift += taken * step;
        step /= 2;
    }
    let index = (4 * shift + rest) as usize;
    if index < BUCKETS { index } else { BUCKETS - 1 }
}

/// The shortest time in a bucket, microseconds.
#[must_use]
pub const fn floor_us(bucket: usize) -> u64 {
    let bucket = if bucket < BUCKETS { bucket } else { BUCKETS } as u64;
    match bucket / 4 {
        0 => bucket << UNIT_SHIFT,
        power => (4 + bucket % 4) << (power - 1) << UNIT_SHIFT,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_bucket_takes_the_times_from_its_floor_to_the_next() {
        for index in 0..BUCKETS {
            let (from, to) = (floor_us(index) as u32, floor_us(index + 1) as u32);
            assert_eq!([bucket(from), bucket(to - 1)], [index; 2]);
            assert!(index < 4 || to - from <= from / 4, "{index}");
        }
        assert_eq!(floor_us(BUCKETS) / 1_000_000, 134);
        assert_eq!(bucket(u32::MAX), BUCKETS - 1);
    }
}
