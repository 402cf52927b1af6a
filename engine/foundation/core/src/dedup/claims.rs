//! The workers' table, in which an id is claimed before its event is handled.
//!
//! A claim adds the id at once, and marks it as in flight. The rare event that is lost or dead-lettered is removed again.

use std::num::NonZeroU32;
use std::sync::{Arc, OnceLock};

use foldhash::HashMap;
use serde::{Deserialize, Serialize};

use super::key::{IdKey, MapKey, mix};
use super::runs::{Placement, Times};
use super::slots::{SlotChoice, Slots};
use super::stripe::{COUNTER_END, Stripe};
use super::table::{DedupConfig, IdTable};
use crate::memory::off_data_path;

/// The slot of a claim that has an [`UnusualId`] instead.
const NO_SLOT: NonZeroU32 = NonZeroU32::MAX;

/// The result of claiming an id.
#[derive(Debug)]
pub enum Claim {
    /// The id is new. Process the event, then use the token to record its outcome.
    Won(ClaimToken),
    /// Another event with this id is in flight. [`DedupTable::watch`] reports its outcome.
    Pending,
    /// An event with this id has already been processed.
    Done,
    /// An event with this id is in the dead letter queue.
    DeadLettered,
}

/// The way in which an event has reached its worker.
#[derive(Clone, Copy)]
pub enum Delivery<'a> {
    /// An event with this payload whose sender waits for no ack, as a device does that may reboot.
    Datagram(&'a [u8]),
    /// A dead letter with this payload, which is no duplicate of itself.
    Replay(&'a [u8]),
    /// The same for one that has never claimed its id.
    ShedReplay(&'a [u8]),
    Other,
}

/// A token that lets the winner of a claim record its outcome once, from any thread. If the token is dropped, the claim
/// stays pending forever.
#[must_use = "a claim stays pending until its token is used"]
#[derive(Debug)]
pub struct ClaimToken {
    key: IdKey,
    /// One more than the index of the claim's slot.
    slot: NonZeroU32,
}

/// The outcome of a claim that was pending.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum Settled {
    #[default]
    Done,
    DeadLettered,
    /// The event was lost, so a resend is treated as new.
    Released,
    /// The outcome is unknown, because the table no longer has the id.
    Forgotten,
}

/// An id that is a dead letter, is in flight without a slot, or has a duplicate that waits for its outcome.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub(super) struct UnusualId {
    pub key: IdKey,
    pub time_ns: u64,
    pub is_pending: bool,
    pub is_watched: bool,
    pub outcome: Settled,
}

impl UnusualId {
    fn is_dead_letter(&self, times: Times) -> bool {
        self.outcome == Settled::DeadLettered && self.time_ns >= times.since_ns
    }

    /// Returns whether the id's event is in flight.
    pub fn is_in_flight(&self, slots: &Slots) -> bool {
        self.is_pending || slots.has(SlotChoice::new(&self.key))
    }
}

/// The ids of a predecessor of release 0.6.0, which has combined each with its topic.
#[derive(Serialize, Deserialize)]
pub(super) struct FormerIds {
    pub times: HashMap<MapKey, u64>,
    pub latest_ns: u64,
}

/// The table that the workers share.
pub struct DedupTable {
    pub(super) ids: IdTable,
    pub(super) slots: Slots,
    pub(super) former: OnceLock<FormerIds>,
}

impl Stripe {
    fn unusual_entry(&mut self, key: &IdKey) -> &mut UnusualId {
        self.has_unusual = true;
        let entry = self.unusual.entry(key.single());
        *entry = UnusualId { key: *key, time_ns: self.claimed_ns, ..*entry };
        entry
    }
}

impl DedupTable {
    /// The memory that an empty table takes.
    pub const EMPTY_BYTES: usize = Slots::BYTES_MAX + DedupConfig::STRIPES * size_of::<Stripe>();

    pub fn new(config: DedupConfig) -> Arc<Self> {
        Arc::new(Self { ids: IdTable::new(config), slots: Slots::new(config.in_flight_max), former: OnceLock::new() })
    }

    pub const fn ids(&self) -> &IdTable {
        &self.ids
    }

    /// Claims one id. `now_ns` may lag behind other threads' clocks.
    pub fn claim(&self, key: IdKey, delivery: Delivery<'_>, now_ns: u64) -> Claim {
        let mut result = Claim::Pending;
        self.claim_each(&[key], |_| delivery, now_ns, |_, claim| result = claim);
        result
    }

    /// Claims ids in order, and calls `each` with every index and its result. The callbacks must not use the table.
    #[inline]
    pub fn claim_each<'a>(
        &self,
        keys: &[IdKey],
        delivery_of: impl Fn(usize) -> Delivery<'a>,
        now_ns: u64,
        mut each: impl FnMut(usize, Claim),
    ) {
        let times = self.ids.times(now_ns);
        for group in keys.chunk_by(IdKey::is_beside) {
            let hash = mix(group[0].producer);
            self.ids.prefetch_stripe(hash, group[0].number >= COUNTER_END);
            group.iter().for_each(|key| self.slots.prefetch(SlotChoice::with_hash(hash, key)));
        }
        self.ids.prefetch_entries(keys);
        let mut start = 0;
        for group in keys.chunk_by(IdKey::is_beside) {
            let stripe = &mut *self.ids.stripe_of(&group[0]);
            let is_replay = |at| matches!(delivery_of(start + at), Delivery::Replay(_) | Delivery::ShedReplay(_));
            let won_count =
                self.continue_counter(stripe, group, is_replay, times, |at, token| each(start + at, Claim::Won(token)));
            for (index, key) in (start..).zip(group).skip(won_count) {
                each(index, self.claim_in(stripe, key, delivery_of(index), times));
            }
            start += group.len();
        }
    }

    /// Returns whether an id can have an earlier claim only in its own runs, single entries and slots.
    #[inline]
    fn is_plain(&self, stripe: &Stripe, key: &IdKey, times: Times) -> bool {
        let has_former = self.former.get().is_some_and(|former| former.latest_ns >= times.since_ns);
        !stripe.has_unusual && stripe.userless(key, times).is_none() && !has_former
    }

    /// Claims the leading ids of one producer for as long as they are new numbers of its counter, which is the usual case.
    /// Returns their count.
    #[inline(always)]
    fn continue_counter(
        &self,
        stripe: &mut Stripe,
        keys: &[IdKey],
        is_replay: impl Fn(usize) -> bool,
        times: Times,
        mut each: impl FnMut(usize, ClaimToken),
    ) -> usize {
        let first = &keys[0];
        if first.number >= COUNTER_END || !self.is_plain(stripe, first, times) {
            return 0;
        }
        stripe.claimed_ns = times.now_ns;
        stripe.note_user(first, times.now_ns);
        let Some(counter) = stripe.counters.get_mut(&first.of_producer()) else { return 0 };
        counter.runs.prefetch_tags(keys.iter().map(|key| key.topic), &stripe.tags);
        let hash = mix(first.producer);
        let mut count = 0;
        for key in keys {
            let choice = SlotChoice::with_hash(hash, key);
            let is_reused = counter.reboot.as_ref().is_some_and(|it| it.reuses(key.number, times) || is_replay(count));
            let is_usual = counter.has_only_runs_for(key.number) && !is_reused;
            let Some(slot) = (is_usual && !self.slots.has(choice)).then(|| self.slots.take(choice)).flatten() else {
                break;
            };
            if counter.runs.add(key.number, key.topic, times, &mut stripe.tags) != Placement::Added {
                self.slots.free(slot);
                break;
            }
            each(count, ClaimToken { key: *key, slot: NonZeroU32::MIN.saturating_add(slot) });
            count += 1;
        }
        stripe.id_count += count as u64;
        count
    }

    fn claim_in(&self, stripe: &mut Stripe, key: &IdKey, delivery: Delivery<'_>, times: Times) -> Claim {
        stripe.claimed_ns = times.now_ns;
        let is_replay = matches!(delivery, Delivery::Replay(_));
        let with_payload = match delivery {
            Delivery::Datagram(payload) if stripe.needs_payload(key, times) => {
                // Later copies are found by the id alone, once the earlier boot's ids have expired.
                stripe.add(key, times);
                key.with_payload(payload)
            }
            Delivery::Replay(payload) | Delivery::ShedReplay(payload) if stripe.note_replay(key, times) => {
                key.with_payload(payload)
            }
            _ => return self.claim_key(stripe, key, is_replay, times),
        };
        self.claim_key(stripe, &stripe.in_this_boot(&with_payload), is_replay, times)
    }

    #[inline]
    fn claim_key(&self, stripe: &mut Stripe, key: &IdKey, is_replay: bool, times: Times) -> Claim {
        let hash = mix(key.producer);
        if self.slots.has(SlotChoice::with_hash(hash, key)) {
            return Claim::Pending;
        }
        let is_plain = self.is_plain(stripe, key, times);
        if !is_plain && let Some(claim) = self.earlier_claim(stripe, key, is_replay, times) {
            return claim;
        }
        if stripe.add(key, times).is_some() {
            return Claim::Done;
        }
        if !is_plain && let Some(unusual) = stripe.unusual.get_mut(&key.single()) {
            unusual.outcome = Settled::Done;
        }
        let slot = self.slots.take(SlotChoice::with_hash(hash, key)).and_then(|index| NonZeroU32::new(index + 1));
        let slot = slot.unwrap_or_else(|| {
            stripe.unusual_entry(key).is_pending = true;
            NO_SLOT
        });
        Claim::Won(ClaimToken { key: *key, slot })
    }

    /// Returns the state of an earlier event with this id, unless that is in the id's own runs or slot.
    #[inline(never)]
    fn earlier_claim(&self, stripe: &Stripe, key: &IdKey, is_replay: bool, times: Times) -> Option<Claim> {
        let userless = stripe.userless(key, times);
        let own = stripe.unusual.get(&key.single());
        if own.is_some_and(|unusual| unusual.is_pending) {
            return Some(Claim::Pending);
        }
        let former = self.former.get().filter(|former| former.latest_ns >= times.since_ns);
        let former_ns = former.and_then(|former| former.times.get(&key.without_user().single()));
        if former_ns.is_some_and(|time_ns| *time_ns >= times.since_ns)
            || userless.is_some_and(|key| stripe.find(&key, times).is_some())
        {
            return Some(Claim::Done);
        }
        let mut entries = own.into_iter().chain(userless.and_then(|key| stripe.unusual.get(&key.single())));
        let is_dead_letter = !is_replay && entries.any(|it| it.is_dead_letter(times));
        is_dead_letter.then_some(Claim::DeadLettered)
    }

    /// Returns the outcome of a claim that was [`Claim::Pending`], or `None` while it still is. From the first call on,
    /// the outcome is kept even if the id expires.
    pub fn watch(&self, key: &IdKey) -> Option<Settled> {
        let stripe = &mut *self.ids.stripe_of(key);
        let unusual = stripe.unusual.get(&key.single()).copied();
        if unusual.unwrap_or(UnusualId { key: *key, ..UnusualId::default() }).is_in_flight(&self.slots) {
            stripe.unusual_entry(key).is_watched = true;
            return None;
        }
        let times = self.ids.times(stripe.claimed_ns);
        let plain = || if stripe.find(key, times).is_some() { Settled::Done } else { Settled::Forgotten };
        Some(unusual.map_or_else(plain, |unusual| unusual.outcome))
    }

    /// Marks a claim as done. Call this once the event is durable or, if its class is not logged, once it has been
    /// handled.
    #[inline]
    pub fn finish(&self, token: ClaimToken) {
        match token.slot {
            NO_SLOT => self.settle(&token, Settled::Done),
            slot => self.slots.free(slot.get() - 1),
        }
    }

    pub fn dead_letter(&self, token: ClaimToken) {
        self.settle(&token, Settled::DeadLettered);
    }

    /// Releases the claim of a lost event, so that a resend is treated as new.
    pub fn release(&self, token: ClaimToken) {
        self.settle(&token, Settled::Released);
    }

    #[inline(never)]
    fn settle(&self, &ClaimToken { ref key, slot }: &ClaimToken, outcome: Settled) {
        let stripe = &mut *self.ids.stripe_of(key);
        if outcome != Settled::Done {
            stripe.remove(key);
            stripe.withdrawn.iter_mut().for_each(|withdrawn| off_data_path(|| withdrawn.push(*key)));
        }
        let is_watched = stripe.unusual.get(&key.single()).is_some_and(|unusual| unusual.is_watched);
        if is_watched || outcome == Settled::DeadLettered {
            let unusual = stripe.unusual_entry(key);
            unusual.is_pending = false;
            unusual.outcome = outcome;
        } else {
            stripe.unusual.remove(&key.single());
        }
        if slot != NO_SLOT {
            self.slots.free(slot.get() - 1);
        }
    }

    /// Adds the id of a dead letter at startup, unless an event with that id has been processed. Returns whether it has
    /// added it.
    pub fn insert_dead_letter(&self, key: &IdKey, now_ns: u64) -> bool {
        let stripe = &mut *self.ids.stripe_of(key);
        if stripe.find(key, self.ids.times(now_ns)).is_some() {
            return false;
        }
        stripe.claimed_ns = now_ns;
        stripe.note_user(key, now_ns);
        stripe.unusual_entry(key).outcome = Settled::DeadLettered;
        true
    }

    /// Releases the id of a purged or evicted dead letter, so that a resend is treated as new.
    pub fn release_dead_letter(&self, key: &IdKey) {
        let stripe = &mut *self.ids.stripe_of(key);
        if let Some(unusual) = stripe.unusual.get_mut(&key.single())
            && unusual.outcome == Settled::DeadLettered
        {
            unusual.outcome = Settled::Released;
        }
    }
}
