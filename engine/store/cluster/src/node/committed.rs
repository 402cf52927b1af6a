//! The ids of committed events, in the same kind of table as the workers have, but on the log's time.
//!
//! Ids are kept for two windows. An event must be checked against the full window before its arrival, and it may then
//! spend up to another window in queues.
//!
//! - **Threads**: the raft thread inserts and looks up. The leader's admission agent follows the numbers that it admits.
//! - **Invariant**: nodes that have applied the same entries know the same ids, unless one has reached a limit.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use eventstream_core::dedup::{Arrival, DedupConfig, IdKey, IdTable};

use super::gaps::AgreedGaps;
use crate::format::Tip;
use crate::safeguard::{Safeguard, is_enabled};
use crate::{LoggedId, Records};

/// Queueing delay that is normal in a busy cluster. An event that has waited less is admitted even if the log does not
/// reach back a whole window.
const QUEUEING_NS: u64 = 5_000_000_000;
/// Number of stripes whose upkeep each tick does.
const STRIPES_PER_TICK: usize = 16;
/// Number of times per window at which a node notes that it has ids.
const MARKS_PER_WINDOW: u64 = 16;

/// How long an event has waited since it arrived at a node. The default is an event that arrived just now.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Age {
    pub waited_ns: u64,
    /// The log time known to the receiving node when the event arrived. Log time stops while there is no leader, so
    /// waiting for an election does not expire any ids.
    pub log_time_ns: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Lookup {
    Committed,
    Absent,
    /// The event has waited so long that the id of an earlier copy may have expired.
    Unknown,
}

/// The part of a node's ids that other threads use. It outlives a node that reopens its log.
pub struct CommittedIds {
    pub table: IdTable,
    /// The log time up to which the producers' numbers have been followed.
    pub followed_ns: AtomicU64,
    /// The log time of the last tick.
    now_ns: AtomicU64,
    pub(super) agreed_gaps: Mutex<Vec<AgreedGaps>>,
}

impl CommittedIds {
    pub fn new(config: DedupConfig) -> Arc<Self> {
        let table = IdTable::new(DedupConfig { kept_windows: 2, ..config });
        Arc::new(Self { table, followed_ns: 0.into(), now_ns: 0.into(), agreed_gaps: Mutex::default() })
    }

    /// Follows the number of an event that this node receives as the leader. It is not missing even if it fails.
    pub fn follow(&self, arrival: Arrival<'_>) {
        self.table.follow(&arrival, self.now_ns.load(Ordering::Relaxed));
    }

    /// Like [`IdTable::needs_payload`].
    pub fn needs_payload(&self, key: &IdKey, is_replay: bool) -> bool {
        self.table.needs_payload(key, is_replay, self.now_ns.load(Ordering::Relaxed))
    }
}

/// A node's access to its ids, which knows how far back they are complete.
pub(super) struct IdWindow {
    pub shared: Arc<CommittedIds>,
    /// Ids committed at or before this time may be missing from the table.
    incomplete_ns: Option<u64>,
    /// For each part of the kept windows that has ids, the latest time of one.
    marks: VecDeque<u64>,
}

impl IdWindow {
    /// Empties the table for the entries after `start`.
    pub fn new(shared: Arc<CommittedIds>, start: &Tip) -> Self {
        shared.table.forget_ids();
        // The numbers in the entries that this node skips would look like gaps.
        if start.time_ns > shared.followed_ns.load(Ordering::Relaxed) {
            shared.table.forget_numbers();
        }
        Self { shared, incomplete_ns: (start.next_offset > 0).then_some(start.time_ns), marks: VecDeque::new() }
    }

    fn window_ns(&self) -> u64 {
        self.shared.table.config().window_ns
    }

    /// Checks whether an id is a duplicate, from one window before its event's arrival until now.
    pub fn look_up(&self, key: &IdKey, now_ns: u64, age: Age) -> Lookup {
        let age = if is_enabled(Safeguard::WaitingCounts) { age } else { Age::default() };
        let arrived_ns = now_ns.saturating_sub(age.waited_ns).max(age.log_time_ns).min(now_ns);
        let since_ns = arrived_ns.saturating_sub(self.window_ns());
        if self.shared.table.contains(key, since_ns) {
            return Lookup::Committed;
        }
        let Some(incomplete_ns) = self.incomplete_ns.filter(|time| *time >= since_ns) else { return Lookup::Absent };
        // If the table covers less time than it should, both the window and the allowed wait shrink.
        let allowed_ns = (now_ns.saturating_sub(incomplete_ns) / 2).max(QUEUEING_NS.min(self.window_ns() / 2));
        if age.waited_ns > self.window_ns() || now_ns - arrived_ns > allowed_ns {
            Lookup::Unknown
        } else {
            Lookup::Absent
        }
    }

    /// Inserts an id that was committed at `time_ns`. Times must not decrease between calls. Returns the other key under
    /// which its event may have been claimed.
    pub fn insert(&mut self, key: &IdKey, digest: Option<[u8; 4]>, time_ns: u64) -> Option<IdKey> {
        let part_ns = (self.window_ns() / MARKS_PER_WINDOW).max(1);
        self.marks.pop_back_if(|mark_ns| *mark_ns / part_ns == time_ns / part_ns);
        self.marks.push_back(time_ns);
        self.expire(time_ns);
        self.shared.table.insert(key, digest.as_ref().map(|digest| &digest[..]), time_ns)
    }

    /// Follows a committed id's number, unless an earlier run has. Call this before inserting it.
    pub fn follow(
        &self,
        records: &impl Records,
        key: IdKey,
        LoggedId { topic, digest, .. }: LoggedId<'_>,
        time_ns: u64,
    ) {
        let CommittedIds { table, followed_ns, .. } = &*self.shared;
        if table.config().tracks_gaps()
            && time_ns >= followed_ns.load(Ordering::Relaxed)
            && records.has_producers(topic)
        {
            let payload = digest.as_ref().map(|digest| &digest[..]);
            table.follow(
                &Arrival { key, topic, payload, may_be_reboot: true, sender: [0; 16], is_replicated: false },
                time_ns,
            );
        }
    }

    /// Notes that the entries up to `time_ns` have been applied.
    pub fn advance(&self, time_ns: u64) {
        self.shared.followed_ns.fetch_max(time_ns, Ordering::Relaxed);
        self.shared.now_ns.fetch_max(time_ns, Ordering::Relaxed);
    }

    /// Does a part of the upkeep.
    pub fn tick(&mut self, now_ns: u64) {
        self.shared.now_ns.store(now_ns, Ordering::Relaxed);
        self.expire(now_ns);
        if self.shared.table.is_used() {
            self.shared.table.maintain(now_ns, STRIPES_PER_TICK);
        }
    }

    fn expire(&mut self, now_ns: u64) {
        // A mark stands for the ids of its whole part.
        let kept_ns = self.window_ns().saturating_mul(2) - self.window_ns() / MARKS_PER_WINDOW;
        let expired_ns = now_ns.saturating_sub(self.window_ns().saturating_mul(2));
        while let Some(&mark_ns) = self.marks.front().filter(|mark_ns| mark_ns.saturating_add(kept_ns) < now_ns) {
            self.incomplete_ns = self.incomplete_ns.max(Some(mark_ns.min(expired_ns.saturating_sub(1))));
            if self.marks.pop_front_if(|mark_ns| *mark_ns < expired_ns).is_none() {
                break;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(number: u8) -> IdKey {
        IdKey::global([0x80 + number; 16])
    }

    fn window(capacity: u64) -> IdWindow {
        let config = DedupConfig { capacity, stripes: 1, ..DedupConfig::unlimited(100) };
        IdWindow::new(CommittedIds::new(config), &Tip::default())
    }

    fn waited(waited_ns: u64) -> Age {
        Age { waited_ns, log_time_ns: 0 }
    }

    #[test]
    fn a_delayed_event_is_checked_as_of_its_arrival_or_expires() {
        let mut ids = window(10);
        ids.insert(&key(1), None, 1000);
        ids.insert(&key(2), None, 1190);
        assert_eq!([89, 90].map(|ns| ids.look_up(&key(1), 1190, waited(ns))), [Lookup::Absent, Lookup::Committed]);
        assert_eq!(ids.look_up(&key(3), 1190, waited(1000)), Lookup::Absent, "no id has expired");
        ids.tick(1300);
        assert_eq!([199, 200].map(|ns| ids.look_up(&key(1), 1300, waited(ns))), [Lookup::Absent, Lookup::Unknown]);
        let without_leader = Age { waited_ns: 1000, log_time_ns: 1300 };
        assert_eq!(ids.look_up(&key(3), 1300, without_leader), Lookup::Absent);
    }

    #[test]
    fn a_full_table_admits_a_backlog() {
        let mut ids = window(2);
        for number in 0..9 {
            let time_ns = 1000 + u64::from(number) * 10;
            ids.insert(&key(number), None, time_ns);
            ids.tick(time_ns);
        }
        assert!(ids.shared.table.stats().evicted_early > 0);
        assert_eq!(ids.look_up(&key(20), 1080, waited(80)), Lookup::Absent);
    }
}
