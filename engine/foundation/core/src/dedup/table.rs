//! The ids of a window, and the numbers that their producers have skipped.

use std::sync::PoisonError;
use std::sync::atomic::{AtomicBool, Ordering};

use crossbeam_utils::CachePadded;

use super::gaps::{GapReview, SkippedNumbers};
use super::key::{IdKey, mix};
use super::progress::Arrival;
use super::runs::Times;
use super::stripe::Stripe;
use super::upkeep::Upkeep;
use crate::sync::{Mutex, MutexGuard};

/// Number of slices in a window. An id is known for up to one slice longer than the window.
const SLICE_COUNT: u64 = 10;

/// The settings of a table.
#[derive(Clone, Copy, Debug)]
pub struct DedupConfig {
    /// How long an id is known after it was added.
    pub window_ns: u64,
    /// Number of windows for which an id is kept, so that an event that has waited can be checked as of its arrival.
    pub kept_windows: u64,
    /// Maximum number of entries of each kind.
    pub capacity: u64,
    /// The memory of the host or the container, of which each kind may use a share.
    pub memory_bytes: u64,
    /// Maximum number of producers whose gaps are tracked. With 0, ids are not taken for counters that can restart.
    pub producers: u64,
    /// Number of events that may be in flight at once. Further ones take more time.
    pub in_flight_max: usize,
    /// Number of stripes, which must be a power of two.
    pub stripes: usize,
}

impl DedupConfig {
    /// With this many, 16 threads rarely meet, and a stripe has only 40,000 of ten million ids.
    pub const STRIPES: usize = 256;

    /// Returns settings without limits or gap tracking.
    pub const fn unlimited(window_ns: u64) -> Self {
        Self {
            window_ns,
            kept_windows: 1,
            capacity: u64::MAX,
            memory_bytes: u64::MAX,
            producers: 0,
            in_flight_max: usize::MAX,
            stripes: Self::STRIPES,
        }
    }

    pub(super) const fn slice_ns(&self) -> u64 {
        self.window_ns / SLICE_COUNT
    }

    pub(super) const fn kept_ns(&self) -> u64 {
        self.window_ns.saturating_mul(self.kept_windows)
    }

    pub const fn tracks_gaps(&self) -> bool {
        self.producers > 0
    }
}

/// A set of ids that expire.
pub struct IdTable {
    pub(super) config: DedupConfig,
    pub(super) stripes: Box<[CachePadded<Mutex<Stripe>>]>,
    pub(super) upkeep: Upkeep,
    is_used: AtomicBool,
}

impl IdTable {
    pub fn new(config: DedupConfig) -> Self {
        debug_assert!(config.stripes.is_power_of_two());
        let stripes = (0..config.stripes).map(|_| CachePadded::new(Mutex::new(Stripe::limited_by(&config)))).collect();
        Self { config, stripes, upkeep: Upkeep::new(&config), is_used: AtomicBool::new(false) }
    }

    pub const fn config(&self) -> &DedupConfig {
        &self.config
    }

    /// Returns whether the table has ever been given an id. Until then, it needs no upkeep.
    pub fn is_used(&self) -> bool {
        self.is_used.load(Ordering::Relaxed)
    }

    #[inline]
    pub(super) fn set_used(&self) {
        if !self.is_used() {
            self.is_used.store(true, Ordering::Relaxed);
        }
    }

    #[inline]
    pub(super) fn stripe(&self, index: usize) -> MutexGuard<'_, Stripe> {
        self.stripes[index].lock().unwrap_or_else(PoisonError::into_inner)
    }

    #[inline]
    pub(super) fn stripe_of(&self, key: &IdKey) -> MutexGuard<'_, Stripe> {
        self.set_used();
        self.stripe(self.stripe_index(mix(key.producer)))
    }

    #[inline]
    pub(super) fn stripe_index(&self, producer_hash: u64) -> usize {
        producer_hash as usize & (self.stripes.len() - 1)
    }

    /// Locks each stripe in turn.
    pub(super) fn each_stripe(&self) -> impl Iterator<Item = MutexGuard<'_, Stripe>> {
        (0..self.stripes.len()).map(|index| self.stripe(index))
    }

    /// Returns the times for an operation at `now_ns` that sees all ids that are kept.
    #[inline]
    pub(super) const fn times(&self, now_ns: u64) -> Times {
        Times { now_ns, since_ns: now_ns.saturating_sub(self.config.kept_ns()), slice_ns: self.config.slice_ns() }
    }

    /// Returns whether the id was added at or after `since_ns`, by its user or without one.
    pub fn contains(&self, key: &IdKey, since_ns: u64) -> bool {
        let times = Times { since_ns, ..self.times(since_ns) };
        let stripe = self.stripe_of(key);
        let key = &stripe.in_this_boot(key);
        std::iter::once(*key).chain(stripe.userless(key, times)).any(|key| stripe.find(&key, times).is_some())
    }

    /// Returns whether an event needs the key [with its payload](IdKey::with_payload), because its device has rebooted.
    pub fn needs_payload(&self, key: &IdKey, is_replay: bool, now_ns: u64) -> bool {
        let (stripe, times) = (&mut *self.stripe_of(key), self.times(now_ns));
        if is_replay { stripe.note_replay(key, times) } else { stripe.needs_payload(key, times) }
    }

    /// Returns how often an id's producer has rebooted.
    pub fn boot_count(&self, key: &IdKey) -> u32 {
        self.stripe_of(key).counters.get(&key.of_producer()).map_or(0, |counter| counter.boot_count())
    }

    /// Adds the id of an event that was stored at `now_ns`, with its payload if that is at hand. An id that is known
    /// starts another window. Returns the key with that payload, if the id's producer has ever rebooted.
    pub fn insert(&self, key: &IdKey, payload: Option<&[u8]>, now_ns: u64) -> Option<IdKey> {
        let times = self.times(now_ns);
        let stripe = &mut *self.stripe_of(key);
        let with_payload = payload.filter(|_| stripe.reboot_of(key).is_some()).map(|payload| key.with_payload(payload));
        let reused = with_payload.filter(|_| stripe.needs_payload(key, times)).map(|it| stripe.in_this_boot(&it));
        for key in std::iter::once(key).chain(&reused) {
            if stripe.add(key, times).is_some_and(|latest_ns| latest_ns < now_ns) {
                stripe.remove(key);
                stripe.add(key, times);
            }
        }
        with_payload
    }

    /// Follows the number of an event that arrives at `now_ns`. Returns whether it has arrived before.
    pub fn follow(&self, arrival: &Arrival<'_>, now_ns: u64) -> bool {
        self.stripe_of(&arrival.key).follow(arrival, self.times(now_ns))
    }

    /// Follows several events, and returns how many have arrived before. `arrival_of` describes the one at an index.
    #[inline]
    pub fn follow_each<'a>(&self, keys: &[IdKey], arrival_of: impl Fn(usize) -> Arrival<'a>, now_ns: u64) -> u64 {
        keys.chunk_by(IdKey::is_beside).for_each(|group| self.prefetch_stripe(mix(group[0].producer), false));
        self.prefetch_entries(keys);
        let mut start = 0;
        let mut repeated_count = 0;
        for group in keys.chunk_by(IdKey::is_beside) {
            let stripe = &mut *self.stripe_of(&group[0]);
            for index in start + stripe.follow_next(group, now_ns)..start + group.len() {
                repeated_count += u64::from(stripe.follow(&arrival_of(index), self.times(now_ns)));
            }
            start += group.len();
        }
        repeated_count
    }

    /// Returns the numbers that were skipped until `due_ns` and have not arrived, once each.
    pub fn review_gaps(&self, due_ns: u64) -> GapReview {
        let mut review = GapReview::default();
        self.each_stripe().for_each(|mut stripe| review.append(stripe.review_gaps(due_ns)));
        review
    }

    /// Includes a gap in the next review, whatever its age.
    pub fn expedite(&self, gap: &SkippedNumbers) {
        self.stripe_of(&IdKey { producer: gap.producer, ..IdKey::default() }).gaps.expedite(gap);
    }

    /// Returns whether the id's counter has numbered an event that is not replicated.
    pub fn has_unreplicated(&self, key: &IdKey) -> bool {
        let stripe = self.stripe_of(key);
        let counter = stripe.counters.get(&stripe.followed_counter(key));
        counter.and_then(|counter| counter.progress).is_some_and(|progress| progress.has_unreplicated)
    }

    /// Reports no gaps of a producer, because this table sees only some of its numbers. The next review lists it.
    pub fn ignore_gaps_of(&self, producer: u64) {
        self.stripe_of(&IdKey { producer, ..IdKey::default() }).gaps.ignore(producer);
    }

    /// Drops the gaps until `reported_ns`, after stored events have been followed. A counter that skips many probably also
    /// numbers events that are not stored, so it loses all of them, and may have continued further.
    pub fn drop_gaps_of_stored(&self, reported_ns: u64) {
        for mut stripe in self.each_stripe() {
            for counter in stripe.gaps.drop_stored(reported_ns) {
                let progress = stripe.counters.get_mut(&counter).and_then(|counter| counter.progress.as_mut());
                progress.into_iter().for_each(|progress| progress.may_be_behind = true);
            }
        }
    }

    /// Forgets the highest numbers and the gaps of all producers.
    pub fn forget_numbers(&self) {
        for mut stripe in self.each_stripe() {
            stripe.counters.iter_mut().for_each(|(_, counter)| counter.progress = None);
            *stripe.gaps = Default::default();
        }
    }
}
