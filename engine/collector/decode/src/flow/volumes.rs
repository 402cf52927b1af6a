//! Compares the traffic that a router's ingress and egress records report for the same interfaces.
//!
//! A record counts on the [`Path`] between its two interfaces. It is a copy if the other direction's records, its
//! originals, carry at least half as much there. Otherwise it is compared with the originals that name only their own
//! interface, and then its [history] decides.
//! Arrays have the values for ingress records first, and then those for egress records.
//!
//! - **Threads**: agents share the paths without a lock. A router's exports mostly reach one agent, and the volumes are
//!   estimates, so additions are not atomic. They publish no other data, so all accesses are relaxed.

mod history;

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64};

use eventstream_record::prefetch::prefetch;
use eventstream_record::time::SECOND_NS;

use self::history::{History, PairTotals};

/// Length of a period. It starts with a record, so each round of exports at the usual timeout of a minute gets its own.
pub(crate) const PERIOD_NS: u64 = 55 * SECOND_NS as u64;
/// Number of past periods that count. They cover directions whose active timeouts differ by up to five minutes.
const PAST_PERIODS: usize = 6;
/// Time without records after which a path is forgotten. It exceeds the longest common active timeout.
const SILENCE_MAX_NS: u64 = 35 * 60 * SECOND_NS as u64;
/// The share of the copies that their originals may lack without a doubt.
const SHORTFALL_MAX: f64 = 0.05;
/// The assumed size of a sampled packet.
const PACKET_BYTES: f64 = 1500.0;

#[derive(Debug, Default)]
struct Estimate(AtomicU64);

impl Estimate {
    #[inline(always)]
    fn get(&self) -> f64 {
        f64::from_bits(self.0.load(Relaxed))
    }

    #[inline(always)]
    fn set(&self, value: f64) {
        self.0.store(value.to_bits(), Relaxed);
    }

    #[inline(always)]
    fn add(&self, value: f64) -> f64 {
        let sum = self.get() + value;
        self.set(sum);
        sum
    }

    #[inline(always)]
    fn take(&self) -> f64 {
        let value = self.get();
        self.set(0.0);
        value
    }
}

/// The scaled bytes of one direction's records on a path, as far as every record needs them.
#[derive(Debug, Default)]
struct Volume {
    current: Estimate,
    /// The bytes that the past periods' originals can still cover. It is infinite in the first period after a restart,
    /// if they covered this direction before.
    allowance: Estimate,
    /// The bytes that were marked as copies since the last original.
    marked: Estimate,
    /// The recent bytes that were not marked, and that no original has repeated yet.
    unmarked: Estimate,
    /// The bytes that were marked ahead of their originals.
    expected: Estimate,
    /// The bytes of all past periods, with less weight for older ones.
    total: Estimate,
}

/// The rest of one direction's state.
#[derive(Debug, Default)]
struct Past {
    history: History,
    /// Newest first.
    periods: [Estimate; PAST_PERIODS],
    /// The share that the originals have lacked in the past periods, or 0 if it is insignificant.
    shortfall: Estimate,
    /// On the path of one interface: the unmarked bytes that these records have repeated, in this period and the last.
    doubled: [Estimate; 2],
}

impl Volume {
    #[inline(always)]
    fn take_unconfirmed(&self) -> f64 {
        self.marked.take() + self.expected.take()
    }
}

/// The result of a comparison.
#[derive(Clone, Copy, Default)]
pub(crate) enum Originals {
    #[default]
    Missing,
    /// They name the same two interfaces, and lack this share of the traffic.
    OfPair(f64),
    /// They name only their own interface.
    OfInterface,
    /// They have matched so far, and may still be in the router.
    Expected,
}

/// The relation of one record to the other direction's records.
#[derive(Default)]
pub(crate) struct Overlap {
    pub(crate) originals: Originals,
    /// The possible error that this record reveals in sums at the interface that has exported it.
    pub(crate) own_doubt_bytes: f64,
    /// The same for its other interface.
    pub(crate) other_doubt_bytes: f64,
    /// If this record repeats unmarked copies, their recent total at its interface.
    pub(crate) doubled_bytes: f64,
}

impl Overlap {
    #[inline(always)]
    pub(crate) fn is_empty(&self) -> bool {
        matches!(self.originals, Originals::Missing) && self.own_doubt_bytes + self.other_doubt_bytes == 0.0
    }
}

/// The traffic from one interface to another. Either can be unknown. Most records need only the first two cache lines.
#[derive(Debug, Default)]
#[repr(C, align(64))]
pub(crate) struct Path {
    period_start_ns: AtomicI64,
    pub(super) ends: Ends,
    volumes: [Volume; 2],
    pair_totals: PairTotals,
    /// The sum of all ingress records without `out_if`, and the part of it that egress records may have repeated.
    ingress_total: Estimate,
    repeated_total: Estimate,
    pasts: [Past; 2],
    pub(super) is_removed: AtomicBool,
}

/// The interfaces that a path's records name, with the related paths.
#[derive(Debug, Default)]
pub(super) enum Ends {
    /// Holds the path with only its input, and the one with only its output.
    Both([Arc<Path>; 2]),
    Input {
        router: Arc<Path>,
    },
    Output {
        router: Arc<Path>,
        /// The path that has this interface as its input.
        inbound: Arc<Path>,
    },
    #[default]
    Neither,
}

impl Path {
    pub(super) fn new(ends: Ends, now_ns: i64) -> Self {
        // The first record starts the first period.
        Self { ends, period_start_ns: (now_ns - PERIOD_NS as i64).into(), ..Self::default() }
    }

    #[inline(always)]
    pub(super) fn prefetch(&self) {
        prefetch(&self.period_start_ns);
        prefetch(&self.volumes[1]);
    }

    /// Fetches the path that a record of `direction` needs after this one.
    #[inline(always)]
    pub(crate) fn prefetch_interface(&self, direction: usize) {
        if let Ends::Both(interfaces) = &self.ends {
            interfaces[1 - direction].prefetch();
            prefetch(&interfaces[1 - direction].pair_totals);
        }
    }

    fn recent(&self, direction: usize) -> f64 {
        self.pasts[direction].periods.iter().chain([&self.volumes[direction].current]).map(Estimate::get).sum()
    }

    pub(super) fn is_expired(&self, now_ns: i64) -> bool {
        now_ns.abs_diff(self.period_start_ns.load(Relaxed)) > SILENCE_MAX_NS
    }

    /// Returns whether the records of `direction` are copies.
    #[inline(always)]
    fn is_covered(&self, direction: usize) -> bool {
        let own = &self.volumes[direction];
        own.allowance.get() + 2.0 * self.volumes[1 - direction].current.get() >= own.current.get()
    }

    /// Returns whether `direction` has records that make the other direction's records copies.
    pub(super) fn has_originals(&self, direction: usize) -> bool {
        let is_trusted = self.volumes[1 - direction].allowance.get().is_infinite();
        is_trusted || self.recent(direction) > 0.0 && self.is_covered(1 - direction)
    }

    /// Assumes that `direction` has originals, until they have had one period to arrive.
    pub(super) fn trust(&self, direction: usize) {
        self.volumes[1 - direction].allowance.set(f64::INFINITY);
    }

    /// Accounts for a record of at least one byte.
    #[inline(always)]
    pub(crate) fn observe(&self, direction: usize, bytes: f64, rate: impl Fn() -> f64, now_ns: i64) -> Overlap {
        let is_first = self.advance(&rate, now_ns);
        let overlap = self.add(direction, bytes, rate, now_ns);
        if is_first {
            self.share(direction, bytes, now_ns);
        }
        overlap
    }

    #[inline(always)]
    fn add(&self, direction: usize, bytes: f64, rate: impl Fn() -> f64, now_ns: i64) -> Overlap {
        let own = &self.volumes[direction];
        let other = &self.volumes[1 - direction];
        let mut overlap = Overlap::default();
        own.current.add(bytes);
        if other.marked.get() > 0.0 {
            overlap.own_doubt_bytes = other.marked.take() * self.pasts[1 - direction].shortfall.get();
        }
        if other.expected.get() > 0.0 {
            overlap.own_doubt_bytes += self.take_overdue(1 - direction, now_ns);
        }
        if other.unmarked.get() > 0.0 {
            let repeated = other.unmarked.get().min(bytes);
            other.unmarked.add(-repeated);
            overlap.own_doubt_bytes += repeated;
            overlap.doubled_bytes = self.add_doubled(direction, repeated, rate(), now_ns);
        }
        let interface = match (&self.ends, direction) {
            (Ends::Both(_), _) if self.is_covered(direction) => {
                own.marked.add(bytes);
                overlap.originals = Originals::OfPair(self.pasts[direction].shortfall.get());
                return overlap;
            }
            (Ends::Both(interfaces), _) => &interfaces[1 - direction],
            (Ends::Input { .. }, 1) | (Ends::Output { .. }, 0) => {
                overlap.originals = self.compare(direction, bytes, || None);
                return overlap;
            }
            _ => {
                overlap.other_doubt_bytes = self.observe_one_sided(direction, bytes);
                return overlap;
            }
        };
        let wider = &interface.volumes[direction];
        interface.advance(&rate, now_ns);
        wider.current.add(bytes);
        overlap.originals = interface.compare(direction, bytes, || {
            interface.has_history(1 - direction).then_some(())?;
            [self, interface].into_iter().find_map(|path| path.presume(direction, bytes, rate(), now_ns))
        });
        if matches!(overlap.originals, Originals::Missing) {
            own.unmarked.add(bytes);
            // The originals may have stopped, in which case the last marks were wrong.
            overlap.other_doubt_bytes = own.take_unconfirmed() + wider.take_unconfirmed();
        }
        overlap
    }

    /// Compares a record with the originals on the path of one interface.
    #[inline(always)]
    fn compare(&self, direction: usize, bytes: f64, presume: impl Fn() -> Option<Originals>) -> Originals {
        if self.is_covered(direction) {
            self.volumes[direction].marked.add(bytes);
            return Originals::OfInterface;
        }
        presume().unwrap_or_else(|| {
            self.volumes[direction].unmarked.add(bytes);
            Originals::Missing
        })
    }

    #[cold]
    fn add_doubled(&self, direction: usize, bytes: f64, rate: f64, now_ns: i64) -> f64 {
        let interface = if let Ends::Both(interfaces) = &self.ends { &interfaces[direction] } else { self };
        interface.advance(|| rate, now_ns);
        let [current, previous] = &interface.pasts[direction].doubled;
        current.add(bytes) + previous.get()
    }

    /// Accounts for a record that lacks an interface. An egress record without `in_if` cannot be matched, so this
    /// returns the part of it that the ingress records of other interfaces may have reported too.
    fn observe_one_sided(&self, direction: usize, bytes: f64) -> f64 {
        if direction == 0 {
            self.ingress_total.add(bytes);
            if let Ends::Input { router } = &self.ends {
                router.ingress_total.add(bytes);
            }
            return 0.0;
        }
        let [ingress, egress] = [0, 1].map(|direction| self.recent(direction));
        let (total, named) = match &self.ends {
            Ends::Output { router, inbound } => (router.ingress_total.get() - inbound.ingress_total.get(), ingress),
            _ => (self.ingress_total.get(), 0.0),
        };
        let available = (total - self.repeated_total.get()).max(0.0);
        self.repeated_total.set(total - (available - bytes).max(0.0).min(egress));
        bytes.min(available + bytes * named / egress)
    }

    /// Returns whether a new period has started.
    #[inline(always)]
    fn advance(&self, rate: impl Fn() -> f64, now_ns: i64) -> bool {
        let start_ns = self.period_start_ns.load(Relaxed);
        let has_ended = now_ns.abs_diff(start_ns) >= PERIOD_NS;
        if has_ended {
            self.start_period(start_ns, rate(), now_ns);
        }
        has_ended
    }

    #[cold]
    fn start_period(&self, old_start_ns: i64, rate: f64, now_ns: i64) {
        let is_expired = self.is_expired(now_ns);
        let is_unused = (0..2).all(|direction| self.recent(direction) + self.pasts[direction].doubled[0].get() == 0.0);
        let is_first_agent = self.period_start_ns.compare_exchange(old_start_ns, now_ns, Relaxed, Relaxed).is_ok();
        if !is_first_agent || is_unused && !is_expired {
            return;
        }
        self.remember_period(now_ns);
        for (Volume { current, marked, unmarked, .. }, rest) in self.volumes.iter().zip(&self.pasts) {
            let Past { periods: past, doubled, .. } = rest;
            if is_expired {
                past.iter().chain([current, marked]).for_each(|bytes| bytes.set(0.0));
            }
            past.windows(2).rev().for_each(|pair| pair[1].set(pair[0].get()));
            past[0].set(current.take());
            unmarked.set(unmarked.get().min(past[0].get()));
            let last_doubled = doubled[0].take();
            doubled[1].set(if now_ns.abs_diff(old_start_ns) < 2 * PERIOD_NS { last_doubled } else { 0.0 });
        }
        (0..2).for_each(|direction| self.compare_past(direction, rate));
    }

    /// Uses the best match among the last two, three or more periods, because any one boundary can separate a large
    /// flow from its copy.
    fn compare_past(&self, direction: usize, rate: f64) {
        let own = &self.pasts[direction];
        let mut copies = 0.0;
        let mut originals = 0.0;
        let mut allowance = f64::MIN;
        let mut coverage = 0.0_f64;
        for (age, (copy, original)) in own.periods.iter().zip(&self.pasts[1 - direction].periods).enumerate() {
            copies += copy.get();
            originals += original.get();
            if age > 0 {
                allowance = allowance.max(2.0 * originals - copies);
                coverage = coverage.max(originals / copies.max(1.0));
            }
        }
        self.volumes[direction].allowance.set(allowance);
        // The rest of a pair's originals may be among those that name only one interface.
        if let Ends::Both(interfaces) = &self.ends {
            coverage += interfaces[1 - direction].recent(1 - direction) / copies.max(1.0);
        }
        // Three standard errors of the difference between two independent samples.
        let noise = 3.0 * (2.0 * (rate - 1.0).max(0.0) * PACKET_BYTES / copies.max(1.0)).sqrt();
        let is_lasting = copies > own.periods[0].get() && 1.0 - coverage > noise.max(SHORTFALL_MAX);
        own.shortfall.set(if is_lasting { 1.0 - coverage } else { 0.0 });
    }
}
