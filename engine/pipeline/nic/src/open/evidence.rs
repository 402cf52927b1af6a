//! Checks that XDP does its job on any driver, by comparing the program's counters with the device's.
//!
//! - **Thread**: control, once per second. **In**: cumulative counters. **Out**: suspicions, and the time for a repair.
//! - **Invariant**: a sender can make packets that look cut, so those are only reported. Only a program that counts
//!   nothing at all is attached again, because that can reset the NIC.

use std::time::{Duration, Instant};

/// Time without a suspicious packet after which the earlier ones are forgotten.
const QUIET_TIME: Duration = Duration::from_secs(20);

/// Time by which a device's counter can lag behind. Some drivers update it from a timer, every two seconds.
const COUNTER_LAG: Duration = Duration::from_secs(3);
/// Number of packets that the program must miss, and the time in which it must see no other, to be reported.
const UNSEEN_PACKETS: u64 = 8;
const SUSPICION_TIME: Duration = Duration::from_secs(2);
/// The same time for the first repair. It doubles with each one that fails.
const REPAIR_TIME: Duration = Duration::from_secs(4);
const REPAIRS_MAX: u32 = 3;

/// Number of cut packets that are reported, and the number of checks over which they must be spread.
const CUT_PACKETS: u64 = 32;
const CUT_CHECKS: u32 = 3;

/// Number of packets that must be steered to a socket, with none arriving, before the socket is suspected.
const VANISHED_PACKETS: u64 = 32;

/// Detects that the packets that the program steers to a socket do not reach it.
#[derive(Default)]
pub(super) struct ArrivalWatch {
    /// The program's count of steered packets when the socket was first served.
    first_steered: u64,
    arrivals: u64,
    /// The same count when `arrivals` last changed.
    steered: u64,
    /// The same count at the first check that found too many packets missing.
    suspected_at: Option<u64>,
}

impl ArrivalWatch {
    pub fn starting_at(steered: u64) -> Self {
        Self { first_steered: steered, steered, ..Self::default() }
    }

    /// Adds the counters, of which `arrivals` must be read first. Returns whether the socket is broken.
    pub fn observe(&mut self, arrivals: u64, steered: u64) -> bool {
        if arrivals != self.arrivals {
            *self = Self { arrivals, steered, suspected_at: None, ..*self };
        }
        let Some(suspected_at) = self.suspected_at else {
            self.suspected_at = (steered.saturating_sub(self.steered) >= VANISHED_PACKETS).then_some(steered);
            return false;
        };
        // A virtual CPU can stall in the middle of a batch, so a socket that has worked must also miss later packets.
        arrivals == 0 || steered > suspected_at
    }

    /// Returns the number of packets that have vanished. Steering must have stopped.
    pub fn vanished(&self, arrivals: u64, steered: u64) -> u64 {
        // The ring's index has 32 bits. It counts each frame of a jumbo packet, so the difference can be too small.
        let in_all = steered.wrapping_sub(self.first_steered).wrapping_sub(arrivals) as i32;
        let since_last_arrival = if arrivals == self.arrivals { steered.saturating_sub(self.steered) } else { 0 };
        since_last_arrival.max(in_all.try_into().unwrap_or(0))
    }
}

/// Suspicious packets without a long pause between them.
#[derive(Default)]
struct Streak {
    packets: u64,
    checks: u32,
    /// The times of the first and the last check that found any.
    span: Option<(Instant, Instant)>,
}

impl Streak {
    fn add(&mut self, packets: u64, now: Instant) {
        if self.span.is_some_and(|(_, last)| now - last > QUIET_TIME) {
            *self = Self::default();
        }
        if packets > 0 {
            self.packets += packets;
            self.checks += 1;
            self.span = Some((self.span.map_or(now, |(first, _)| first), now));
        }
    }

    fn age(&self, now: Instant) -> Duration {
        self.span.map_or(Duration::ZERO, |(first, _)| now - first)
    }
}

/// Detects that packets keep arriving shorter than their headers state.
#[derive(Default)]
pub(super) struct CutWatch {
    counted: u64,
    streak: Streak,
}

impl CutWatch {
    pub fn observe(&mut self, cut_count: u64, now: Instant) {
        self.streak.add(cut_count.saturating_sub(self.counted), now);
        self.counted = cut_count;
    }

    /// Returns the number of recent cut packets, if they are more than a few odd ones.
    pub fn packets(&self) -> Option<u64> {
        (self.streak.packets >= CUT_PACKETS && self.streak.checks >= CUT_CHECKS).then_some(self.streak.packets)
    }
}

/// The counters of a device and of its program. The device's must be read first.
#[derive(Clone, Copy, Default)]
pub(super) struct Reading {
    pub received: u64,
    pub runs: u64,
    /// Whether a fill ring is empty, so that the NIC may count any number of packets that it cannot deliver.
    pub is_starved: bool,
}

/// The response to a program that does not run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Repair {
    AttachAgain,
    GiveUp,
}

/// Detects that a driver no longer runs the program.
#[derive(Default)]
pub(super) struct RunWatch {
    last: Reading,
    /// Number of packets that the device's counter may still report without a run, and the time until which it may.
    lead: Option<(u64, Instant)>,
    unseen: Streak,
    /// Whether the next reading says something about the program.
    is_comparable: bool,
    /// Whether the link has changed since the program last ran.
    follows_change: bool,
    repair_count: u32,
    pub is_suspected: bool,
}

impl RunWatch {
    /// Records a change of the link, the MTU or the rings, at which a driver may also reset its counter.
    pub fn note_change(&mut self) {
        self.is_comparable = false;
        self.follows_change = true;
    }

    /// Adds a reading. `can_run` is whether the packets that the device receives now should reach the program.
    pub fn observe(&mut self, reading: Reading, can_run: bool, now: Instant) {
        let received = reading.received.saturating_sub(self.last.received);
        let runs = reading.runs.saturating_sub(self.last.runs);
        let is_comparable = std::mem::replace(&mut self.is_comparable, can_run) && can_run;
        self.last = reading;
        let (lead, lead_ends_at) = self.lead.filter(|(_, ends_at)| now <= *ends_at).unwrap_or((0, now));
        let lead = if reading.is_starved { u64::MAX } else { lead };
        let lead_ends_at = if runs > 0 || reading.is_starved { now + COUNTER_LAG } else { lead_ends_at };
        self.lead = Some((lead.saturating_add(runs).saturating_sub(received), lead_ends_at));
        if runs > 0 {
            // The runs of the interval with a change may have come before it.
            self.follows_change &= !is_comparable;
            self.is_suspected = false;
            self.repair_count = 0;
        }
        if runs > 0 || reading.is_starved || !is_comparable {
            self.unseen = Streak::default();
        } else {
            self.unseen.add(received.saturating_sub(lead), now);
            self.is_suspected |=
                self.has_missed(if self.follows_change { Duration::ZERO } else { SUSPICION_TIME }, now);
        }
    }

    /// Returns the repair that is due, which the caller must make.
    pub fn take_repair(&mut self, now: Instant) -> Option<Repair> {
        if !self.has_missed(REPAIR_TIME * (1 << self.repair_count), now) {
            return None;
        }
        if self.repair_count == REPAIRS_MAX {
            *self = Self::default();
            return Some(Repair::GiveUp);
        }
        self.unseen = Streak::default();
        self.is_comparable = false;
        self.repair_count += 1;
        Some(Repair::AttachAgain)
    }

    fn has_missed(&self, time: Duration, now: Instant) -> bool {
        self.unseen.packets >= UNSEEN_PACKETS && self.unseen.age(now) >= time
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A device that is checked once per second.
    struct Device {
        watch: RunWatch,
        reading: Reading,
        now: Instant,
    }

    impl Device {
        fn new() -> Self {
            let mut device = Self { watch: RunWatch::default(), reading: Reading::default(), now: Instant::now() };
            device.second(1_000_000, 0);
            device
        }

        fn second(&mut self, received: u64, runs: u64) -> Option<Repair> {
            self.reading.received += received;
            self.reading.runs += runs;
            self.now += Duration::from_secs(1);
            self.watch.observe(self.reading, true, self.now);
            self.watch.take_repair(self.now)
        }
    }

    #[test]
    fn a_program_that_sees_nothing_is_attached_again_with_a_backoff() {
        let mut device = Device::new();
        let mut repairs = Vec::new();
        for second in 0..70 {
            repairs.extend(device.second(100, 0).map(|repair| (second, repair)));
            assert_eq!(device.watch.is_suspected, (2..66).contains(&second), "second {second}");
            if repairs.len() == 4 {
                break;
            }
        }
        // Each attempt takes one check to settle, one to find packets, and then twice as long as the last.
        let again = Repair::AttachAgain;
        assert_eq!(repairs, [(4, again), (14, again), (32, again), (66, Repair::GiveUp)]);
    }

    #[test]
    fn after_a_change_one_check_is_enough_and_one_packet_clears_it() {
        let mut device = Device::new();
        device.watch.note_change();
        device.second(500, 200);
        assert!(!device.watch.is_suspected);
        assert_eq!((device.second(100, 0), device.watch.is_suspected), (None, true));
        device.second(1, 1);
        assert!(!device.watch.is_suspected);
    }

    #[test]
    fn a_program_that_runs_is_never_suspected() {
        for seed in 0..200 {
            let mut random = fastrand::Rng::with_seed(seed);
            let (update_interval, counted_percent) = (random.u32(1..=3), [100, 100, 5, 0][random.usize(..4)]);
            let (mut device, mut uncounted) = (Device::new(), 0);
            for second in 0..600 {
                let packets = if random.u8(..5) == 0 { random.u64(..100_000) } else { 0 };
                device.reading.is_starved = random.u8(..30) == 0;
                uncounted += packets * counted_percent / 100 + if device.reading.is_starved { 5000 } else { 0 };
                let mut received = if second % update_interval == 0 { std::mem::take(&mut uncounted) } else { 0 };
                // The firmware consumes a frame now and then, such as one of LLDP.
                received += u64::from(second % 30 == 0);
                if random.u8(..20) == 0 {
                    device.watch.note_change();
                }
                let repair = device.second(received, packets);
                assert_eq!((repair, device.watch.is_suspected), (None, false), "seed {seed}, second {second}");
            }
        }
    }

    #[test]
    fn packets_that_vanish_are_noticed_after_others_have_arrived() {
        let mut watch = ArrivalWatch::starting_at(1000);
        for (when, arrivals, steered, is_broken) in [
            ("with a burst in flight", 0, 1500, false),
            ("after it has arrived", 500, 1500, false),
            ("with a few packets missing", 500, 1531, false),
            ("with the same ones missing", 500, 1531, false),
            ("at the first check with many missing", 500, 1600, false),
            ("while that batch may have stalled", 500, 1600, false),
            ("with a later packet missing too", 500, 1601, true),
        ] {
            assert_eq!(watch.observe(arrivals, steered), is_broken, "{when}");
        }
        assert_eq!(watch.vanished(500, 1601), 101);
        watch.observe(510, 1700);
        assert_eq!(watch.vanished(510, 1700), 190, "also those that vanished between arrivals");
        let mut unused = ArrivalWatch::starting_at(7);
        assert_eq!([500, 500].map(|steered| unused.observe(0, steered)), [false, true]);
    }

    #[test]
    fn cut_packets_are_reported_only_while_they_keep_arriving() {
        let reported = |per_second: &[u64]| {
            let (mut watch, start, mut total) = (CutWatch::default(), Instant::now(), 0);
            for (second, count) in (0..).zip(per_second) {
                total += count;
                watch.observe(total, start + Duration::from_secs(second));
            }
            watch.packets()
        };
        assert_eq!(reported(&[1; 10]), None, "a few odd packets");
        assert_eq!(reported(&[5000, 5000, 0, 0]), None, "one burst");
        assert_eq!(reported(&[20, 0, 20, 20, 0]), Some(60));
        assert_eq!(reported(&[1; 40]), Some(40));
        assert_eq!(reported(&[&[50; 3][..], &[0; 21]].concat()), None, "they have stopped");
    }
}
