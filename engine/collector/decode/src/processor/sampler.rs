//! Chooses the records that an input with `keep: 1/N` stores.

/// Picks one random record from each run, which gives an exact ratio and cannot lock onto a pattern in the traffic.
pub(super) struct Sampler {
    pub(super) one_in: u64,
    position: u64,
    pick: u64,
    random: fastrand::Rng,
}

impl Sampler {
    pub(super) fn new(one_in: u64) -> Self {
        Self { one_in, position: one_in, pick: 0, random: fastrand::Rng::new() }
    }

    #[inline]
    pub(super) fn picks(&mut self) -> bool {
        if self.position == self.one_in {
            (self.position, self.pick) = (0, self.random.u64(1..=self.one_in));
        }
        self.position += 1;
        self.position == self.pick
    }
}
