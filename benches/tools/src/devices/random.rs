//! Cheap, reproducible random choices.

/// The SplitMix64 generator.
#[derive(Clone, Debug)]
pub(super) struct Random(u64);

impl Random {
    pub(super) fn new(seed: u64) -> Self {
        Self(seed)
    }

    pub(super) fn bits(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ self.0 >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ mixed >> 31
    }

    /// Returns a uniformly distributed number below `end`, or 0 if `end` is 0.
    pub(super) fn below(&mut self, end: u32) -> u32 {
        (((self.bits() >> 32) * u64::from(end)) >> 32) as u32
    }

    /// Returns a number below `end` whose bit length is uniformly distributed, which approximates Zipf's law.
    pub(super) fn zipf(&mut self, end: u32) -> u32 {
        let first = 1 << self.below(end.max(1).ilog2() + 1);
        (first - 1 + self.below(first)) % end.max(1)
    }

    /// Returns a number below `end`. Half of the choices favor small numbers. The other half is uniform, so that every
    /// number soon occurs.
    pub(super) fn skewed(&mut self, end: u32) -> u32 {
        if self.bits() & 1 == 0 { self.zipf(end) } else { self.below(end) }
    }

    /// Returns one of `items`, favoring the first ones.
    pub(super) fn pick<T: Copy>(&mut self, items: &[T]) -> T {
        items[self.skewed(items.len() as u32) as usize]
    }
}
