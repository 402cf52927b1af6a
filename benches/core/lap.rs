//! Defines a lap, which is one pass over all packets, and the timings recorded for it.

use std::iter::Sum;

/// Names of the stages that both the candidate and the baseline implement.
pub const STAGES: [&str; 3] = ["ingest", "dispatch", "work"];

/// Number of packets per lap. A lap uses only half of the slots, so it never reuses a slot, whatever the order in which
/// slots are released.
pub const PACKETS: usize = SLOTS / 2;
pub const SLOTS: usize = 2048;
/// The default number of frames of a NIC queue.
pub const DEFAULT_SLOTS: usize = 32_768;

/// An implementation under test, which passes every packet through all stages.
pub trait Candidate {
    /// Writes the packets, then processes them. Only the processing is timed.
    ///
    /// # Panics
    ///
    /// Panics if an event does not arrive.
    fn lap(&mut self) -> Cost;

    /// Runs consecutive laps. A candidate's other threads run only during this call.
    fn laps(&mut self, count: usize) -> Cost {
        (0..count).map(|_| self.lap()).sum()
    }
}

#[derive(Clone, Copy, Debug, Default)]
pub struct Cost {
    pub events: u64,
    pub total_ns: u64,
    /// Time spent in each stage, in nanoseconds. All zero if the stages run concurrently.
    pub stages_ns: [u64; STAGES.len()],
}

impl Cost {
    pub fn ns(&self) -> f64 {
        self.total_ns as f64 / self.events as f64
    }

    pub fn stage_ns(&self, stage: usize) -> f64 {
        self.stages_ns[stage] as f64 / self.events as f64
    }

    pub fn has_stages(&self) -> bool {
        self.stages_ns.iter().all(|ns| *ns > 0)
    }
}

impl Sum for Cost {
    fn sum<I: Iterator<Item = Self>>(costs: I) -> Self {
        costs.fold(Self::default(), |sum, cost| Self {
            events: sum.events + cost.events,
            total_ns: sum.total_ns + cost.total_ns,
            stages_ns: std::array::from_fn(|stage| sum.stages_ns[stage] + cost.stages_ns[stage]),
        })
    }
}

/// Runs a stage inside a wrapper function, so that callgrind can report the stage by name. Each wrapper is called once
/// per several hundred events. Each contains a different constant, so that the compiler does not merge the wrappers.
#[inline(never)]
pub fn core_ingest<R>(stage: impl FnOnce() -> R) -> R {
    std::hint::black_box(0);
    stage()
}

#[inline(never)]
pub fn core_dispatch<R>(stage: impl FnOnce() -> R) -> R {
    std::hint::black_box(1);
    stage()
}

#[inline(never)]
pub fn core_work<R>(stage: impl FnOnce() -> R) -> R {
    std::hint::black_box(2);
    stage()
}
