//! The random numbers of a run: SplitMix64 (Steele, Lea, Flood, OOPSLA 2014), which any seed starts well.
//!
//! Recorded answers and planted faults name their seeds, so no method may change what it draws.

/// A sequence that its seed decides.
#[derive(Clone, Debug)]
pub struct Random(u64);

impl Random {
    #[must_use]
    pub const fn new(seed: u64) -> Self {
        Self(seed)
    }

    /// Another sequence, for a part that draws at its own pace.
    #[must_use]
    pub fn fork(&mut self) -> Self {
        Self(self.next())
    }

    #[expect(
        clippy::should_implement_trait,
        reason = "a sequence without an end is asked for single numbers"
    )]
    pub fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    pub fn below(&mut self, end: u64) -> u64 {
        self.next() % end
    }

    /// An index into `length` items.
    pub fn index(&mut self, length: usize) -> usize {
        self.below(length as u64) as usize
    }

    /// From `from` to below `to`.
    pub fn within(&mut self, from: u64, to: u64) -> u64 {
        from + self.below(to - from)
    }

    /// True in `permille` of a thousand cases.
    pub fn chance(&mut self, permille: u64) -> bool {
        self.below(1000) < permille
    }

    pub fn percent(&mut self, percent: usize) -> bool {
        self.index(100) < percent
    }

    pub fn one_in(&mut self, count: u64) -> bool {
        self.below(count) == 0
    }

    /// One of `items`.
    ///
    /// # Panics
    /// When there is none.
    pub fn pick<'a, T>(&mut self, items: &'a [T]) -> &'a T {
        &items[self.index(items.len())]
    }

    /// A copy of one of `items`.
    pub fn choose<T: Clone>(&mut self, items: &[T]) -> T {
        self.pick(items).clone()
    }

    /// One of `items`, in `percent` of the calls if there are any.
    pub fn maybe<T: Clone>(&mut self, percent: usize, items: &[T]) -> Option<T> {
        (self.percent(percent) && !items.is_empty()).then(|| self.choose(items))
    }
}

#[test]
fn a_seed_draws_the_numbers_of_the_reference_implementation() {
    let mut random = Random::new(0);
    let drawn = [random.next(), random.next()];
    assert_eq!(drawn, [0xe220_a839_7b1d_cdaf, 0x6e78_9e6a_a1b9_65f4]);
}
