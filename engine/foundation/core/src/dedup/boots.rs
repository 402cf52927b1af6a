//! Recognizes a device that has rebooted, and keeps the ids of its boots apart.
//!
//! A reboot is found as its datagram arrives. But frames of the earlier boot may still wait in a queue, on another node
//! or as dead letters, and no frame names its boot. The numbers that both boots can have are therefore told apart by
//! their payloads, until the earlier ones have expired.
//!
//! - **Invariant**: after a reboot is found, a datagram is dropped only if its number *and* payload have been seen since.
//!   A copy from the earlier boot that arrives this late is stored again, unless a cluster's leader recognizes it.

use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use super::key::{IdKey, fingerprint};
use super::runs::Times;
use super::stripe::{Counter, RUN_END, Stripe};
use crate::memory::off_data_path;

/// Number of a counter's first payloads that are compared, so that a reboot is found although some frames are lost.
const FIRST_COUNT: usize = 4;
/// Distance below a counter's runs within which the earlier boot may have dead letters, or frames that still wait.
const UNCLAIMED_MAX: u64 = 4096;
const NOT_ARRIVED: u16 = 0;
const UNKNOWN_PAYLOAD: u16 = 1;

/// The numbers with which a counter has started, as far as they are known, and the fingerprints of their payloads.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct FirstNumbers {
    pub start: u64,
    fingerprints: [u16; FIRST_COUNT],
}

fn fingerprint_of(key: &IdKey, payload: Option<&[u8]>) -> u16 {
    payload.map_or(UNKNOWN_PAYLOAD, |payload| ((fingerprint(payload) ^ key.topic) as u16).max(UNKNOWN_PAYLOAD + 1))
}

impl FirstNumbers {
    pub const fn at(start: u64) -> Self {
        Self { start, fingerprints: [NOT_ARRIVED; FIRST_COUNT] }
    }

    #[inline]
    pub const fn has(&self, number: u64) -> bool {
        number.wrapping_sub(self.start) < FIRST_COUNT as u64
    }

    /// Returns whether the start can move to an earlier number without dropping all fingerprints.
    pub const fn reaches(&self, number: u64) -> bool {
        number < self.start && self.start - number < FIRST_COUNT as u64
    }

    /// Notes the payload of a number that arrives for the first time. One just before the start moves the start.
    pub fn note(&mut self, key: &IdKey, payload: Option<&[u8]>) {
        if self.reaches(key.number) {
            let shift = (self.start - key.number) as usize;
            self.fingerprints.rotate_right(shift);
            self.fingerprints[..shift].fill(NOT_ARRIVED);
            self.start = key.number;
        }
        let known = self.fingerprints.get_mut(key.number.wrapping_sub(self.start) as usize);
        known.filter(|known| **known == NOT_ARRIVED).into_iter().for_each(|it| *it = fingerprint_of(key, payload));
    }

    /// Returns whether one of the numbers returns with a payload that may be another one.
    pub fn differs(&self, key: &IdKey, payload: Option<&[u8]>) -> bool {
        let known = self.has(key.number).then(|| self.fingerprints[(key.number - self.start) as usize]);
        known.is_some_and(|it| it == UNKNOWN_PAYLOAD || it != NOT_ARRIVED && it != fingerprint_of(key, payload))
    }
}

/// A producer's latest reboot.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Reboot {
    count: u32,
    pub time_ns: u64,
    /// The numbers that earlier boots may have left in the table or in a queue.
    numbers: RangeInclusive<u64>,
}

impl Reboot {
    /// An id of the earlier boot can wait for one window, and is then kept for another.
    fn is_recent(&self, times: Times) -> bool {
        self.time_ns.saturating_add(times.now_ns - times.since_ns).saturating_add(times.slice_ns) >= times.since_ns
    }

    #[inline]
    pub fn reuses(&self, number: u64, times: Times) -> bool {
        self.is_recent(times) && self.numbers.contains(&number)
    }
}

impl Counter {
    #[inline]
    pub fn boot_count(&self) -> u32 {
        self.reboot.as_ref().map_or(0, |reboot| reboot.count)
    }

    /// Notes a reboot after the number `highest`. This must be the producer's counter for all topics.
    pub fn note_reboot(&mut self, highest: u64, times: Times) {
        let runs = self.runs.list();
        let recent = self.reboot.as_deref().filter(|reboot| reboot.is_recent(times));
        let lowest = runs.first().map_or(highest, |run| run.start().min(highest)).saturating_sub(UNCLAIMED_MAX);
        let highest = runs.last().map_or(highest, |run| highest.max(run.end() - 1));
        let numbers = match recent {
            _ if self.has_topic_counters => 0..=RUN_END - 1,
            Some(Reboot { numbers, .. }) => lowest.min(*numbers.start())..=highest.max(*numbers.end()),
            None => lowest..=highest,
        };
        let reboot = Reboot { count: self.boot_count().wrapping_add(1), time_ns: times.now_ns, numbers };
        off_data_path(|| self.reboot = Some(Box::new(reboot)));
    }
}

impl Stripe {
    #[inline]
    pub fn reboot_of(&self, key: &IdKey) -> Option<&Reboot> {
        self.counters.get(&key.of_producer())?.reboot.as_deref()
    }

    /// Returns whether an event must be told from others with its id by its payload.
    pub fn needs_payload(&self, key: &IdKey, times: Times) -> bool {
        self.reboot_of(key).is_some_and(|reboot| reboot.reuses(key.number, times))
    }

    /// Like [`needs_payload`](Self::needs_payload) for a replayed dead letter, which can be from any earlier boot. This
    /// boot's event with its number then needs its payload too.
    pub fn note_replay(&mut self, key: &IdKey, times: Times) -> bool {
        let reboot = self.counters.get_mut(&key.of_producer()).and_then(|counter| counter.reboot.as_mut());
        let Some(reboot) = reboot.filter(|_| key.number < RUN_END) else { return false };
        let old = if reboot.is_recent(times) { reboot.numbers.clone() } else { key.number..=key.number };
        reboot.numbers = key.number.min(*old.start())..=key.number.max(*old.end());
        reboot.time_ns = times.now_ns;
        true
    }

    /// Returns the form in which the table has a key. One [with a payload](IdKey::with_payload) belongs to one boot.
    pub fn in_this_boot(&self, key: &IdKey) -> IdKey {
        let reboot = (key.number >= RUN_END).then(|| self.reboot_of(key)).flatten();
        reboot.map_or(*key, |reboot| key.in_boot(reboot.count))
    }
}
