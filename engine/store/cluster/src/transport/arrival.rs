//! Reports the arrival time of forwarded events to the leader. Only durations are sent, because the nodes' clocks have
//! no common origin.

use std::time::{Duration, Instant};

use super::wire::Waited;
use crate::node::Age;

/// Maximum assumed clock drift between two nodes: one part in this many. NTP slews a clock at no more than half that
/// rate.
const DRIFT_DIVISOR: u64 = 1000;

/// The time at which events arrived in the cluster, on this node's clock.
#[derive(Clone, Copy, Debug)]
pub struct Arrival {
    pub at: Instant,
    /// See [`Age::log_time_ns`].
    pub log_time_ns: u64,
    /// Set unless the events are replays of dead letters that failed.
    pub is_first_delivery: bool,
}

impl Arrival {
    pub fn age(&self) -> Age {
        Age { waited_ns: nanos(self.at.elapsed()), log_time_ns: self.log_time_ns }
    }

    /// Converts the arrival to its wire format, for a call that started at `begun`.
    pub(super) fn to_wire(self, begun: Instant) -> Waited {
        let Age { waited_ns, log_time_ns } = self.age();
        Waited { waited_ns, sent_ns: nanos(begun.elapsed()), log_time_ns, is_first_delivery: self.is_first_delivery }
    }
}

fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

/// Estimates how long the batches of one call spent in socket buffers and on the network.
pub(super) struct Transit {
    begun: Instant,
    /// The smallest observed difference between receive time and send time, which is treated as zero delay.
    offset_ns: i128,
    last_ns: u64,
}

impl Transit {
    pub fn new(begun: Instant) -> Self {
        Self { begun, offset_ns: 0, last_ns: 0 }
    }

    /// Returns the arrival time of a batch received at `now`.
    pub fn arrival(&mut self, waited: &Waited, now: Instant) -> Arrival {
        let received_ns = nanos(now - self.begun);
        let difference_ns = i128::from(received_ns) - i128::from(waited.sent_ns);
        let drift_ns = received_ns.saturating_sub(self.last_ns) / DRIFT_DIVISOR;
        (self.offset_ns, self.last_ns) = (difference_ns.min(self.offset_ns + i128::from(drift_ns)), received_ns);
        let transit_ns = u64::try_from(difference_ns - self.offset_ns).unwrap_or(u64::MAX);
        let age = Duration::from_nanos(waited.waited_ns.saturating_add(transit_ns));
        let Waited { log_time_ns, is_first_delivery, .. } = *waited;
        Arrival { at: now.checked_sub(age).unwrap_or(self.begun), log_time_ns, is_first_delivery }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_in_transit_counts_and_clock_drift_does_not() {
        let begun = Instant::now();
        let mut transit = Transit::new(begun);
        let mut age_s = |sent_s: u64, received_s| {
            let waited = Waited { waited_ns: 2_000_000_000, sent_ns: sent_s * 1_000_000_000, ..Waited::default() };
            let now = begun + Duration::from_secs(received_s);
            (now - transit.arrival(&waited, now).at).as_secs_f64().round()
        };
        assert_eq!([age_s(1, 1), age_s(2, 9), age_s(10, 10), age_s(86_400, 86_430)], [2.0, 9.0, 2.0, 2.0]);
    }
}
