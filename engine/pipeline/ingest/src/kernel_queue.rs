//! Detects that an ingest agent is falling behind, from the level of a socket buffer or rx ring.
//!
//! A high level alone proves nothing. After a pause of the process, the queue is nearly full, but the agent catches up.
//! The agent is overloaded only if the level rises while it is reading, or stays high while the kernel drops packets.

use eventstream_core::runtime::clock::Nanos;

/// Level from which the senders are counted, so that their shares are known when shedding starts.
const FILLING: f32 = 0.25;
/// Level above which an overloaded agent sheds.
const HIGH: f32 = 0.5;
/// Level that an agent must reach to count as overloaded. Smaller bursts lose nothing.
const OVERLOADED: f32 = 0.75;
/// Level at which skipping the events has not been enough.
const CRITICAL: f32 = 0.85;
/// A rise that is larger than the steps in which the kernel frees a socket's buffer.
const RISE: f32 = 0.3;
/// Time between two reads that shows that the agent was not running.
const PAUSE_NS: Nanos = 20_000_000;
/// Reading time at a high level after which kernel drops show an overload.
const HIGH_NS: Nanos = 200_000_000;
/// Time for which an agent stays overloaded after the level was last high.
const HOLD_NS: Nanos = 1_000_000_000;

/// How urgently an agent must save CPU time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Pressure {
    #[default]
    Calm,
    Filling,
    High,
    Critical,
}

/// The recent levels of one queue.
#[derive(Debug, Default)]
pub(super) struct KernelQueue {
    observed_ns: Nanos,
    /// The lowest level since the agent was last paused.
    floor: f32,
    last_level: f32,
    /// Reading time for which the level has been high.
    high_ns: Nanos,
    /// Whether the kernel has dropped packets since the last observation.
    pub has_dropped: bool,
    overloaded_until: Nanos,
}

impl KernelQueue {
    /// Records the level, from 0 to 1, after a read.
    #[inline]
    pub fn observe(&mut self, level: f32, now: Nanos) -> Pressure {
        let elapsed_ns = now.saturating_sub(std::mem::replace(&mut self.observed_ns, now));
        let has_dropped = std::mem::take(&mut self.has_dropped);
        self.floor = if elapsed_ns > PAUSE_NS { level } else { self.floor.min(level) };
        // A pause between reading the clock and the level shows only in the next call, so a rise must be seen twice.
        let lasting_level = level.min(std::mem::replace(&mut self.last_level, level));
        if level < HIGH {
            self.high_ns = 0;
            return if level < FILLING && now >= self.overloaded_until { Pressure::Calm } else { Pressure::Filling };
        }
        self.high_ns += elapsed_ns.min(PAUSE_NS);
        let falls_behind = lasting_level >= self.floor + RISE || (has_dropped && self.high_ns >= HIGH_NS);
        if now >= self.overloaded_until && !(level >= OVERLOADED && falls_behind) {
            return Pressure::Filling;
        }
        self.overloaded_until = now + HOLD_NS;
        if level >= CRITICAL { Pressure::Critical } else { Pressure::High }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Observes `levels` in percent, one per millisecond from `start_ms`, and returns the highest pressure.
    fn highest(queue: &mut KernelQueue, start_ms: u64, levels: impl Iterator<Item = u16>, drops: bool) -> Pressure {
        let observe = |(ms, level): (u64, u16)| {
            queue.has_dropped = drops;
            queue.observe(f32::from(level) / 100.0, ms * 1_000_000)
        };
        (start_ms..).zip(levels).map(observe).max().unwrap()
    }

    #[test]
    fn catching_up_after_a_pause_is_no_overload() {
        let mut queue = KernelQueue::default();
        assert_eq!(highest(&mut queue, 0, [0; 10].into_iter(), false), Pressure::Calm);
        assert_eq!(
            highest(&mut queue, 10, [95].into_iter(), false),
            Pressure::Filling,
            "the clock is older than the pause"
        );
        let steps = [70, 65, 60, 55, 50].into_iter().flat_map(|level| level..level + 25);
        assert_eq!(highest(&mut queue, 160, steps, true), Pressure::Filling);
    }

    #[test]
    fn a_level_that_rises_during_reading_is_an_overload_until_it_stays_low() {
        let mut queue = KernelQueue::default();
        assert_eq!(highest(&mut queue, 0, 0..74, false), Pressure::Filling);
        assert_eq!(highest(&mut queue, 74, 74..80, false), Pressure::High);
        assert_eq!(highest(&mut queue, 80, (40..60).rev(), false), Pressure::High);
        assert_eq!(highest(&mut queue, 100, [10; 1000].into_iter(), false), Pressure::Filling);
        assert_eq!(highest(&mut queue, 1100, 10..60, false), Pressure::Filling);
    }

    #[test]
    fn lasting_drops_after_a_pause_are_an_overload() {
        assert_eq!(highest(&mut KernelQueue::default(), 500, [99; 300].into_iter(), true), Pressure::Critical);
    }
}
