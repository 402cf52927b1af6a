//! The deduplication table, which contains the ids of committed events.
//!
//! Ids are kept for twice the deduplication window. An event must be checked against the full window before its
//! arrival, and it may then spend up to another window in queues.
//!
//! Ids are added only by applying entries in log order, and they expire by log time. The table is therefore identical
//! on all nodes that have applied the same entries.

use std::collections::{HashMap, VecDeque};

use foldhash::fast::RandomState;

use crate::EventId;
use crate::format::Tip;
use crate::safeguard::{Safeguard, is_enabled};

/// Queueing delay that is considered normal in a busy cluster, in nanoseconds. Events that have waited less than this
/// are admitted even if the table has had to evict ids early.
const QUEUEING_NS: u64 = 5_000_000_000;

/// How long an event has waited since it arrived at a node. The default is an event that arrived just now.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Age {
    pub waited_ns: u64,
    /// The log time known to the receiving node when the event arrived. Log time stops while there is no leader, so
    /// waiting for an election does not expire any ids.
    pub log_time_ns: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lookup {
    Committed,
    Absent,
    /// The result is unknown. The event has waited so long that the id of an earlier copy may have been evicted.
    Unknown,
}

#[derive(Debug)]
pub struct CommittedIds {
    /// The log time at which each id was last committed.
    times: HashMap<EventId, u64, RandomState>,
    /// Ids in commit order, oldest first. An id appears more than once if it was committed again after its
    /// deduplication window expired.
    order: VecDeque<(u64, EventId)>,
    window_ns: u64,
    capacity: usize,
    /// Commit time of the newest id that was evicted early because the table was full.
    forgotten_ns: Option<u64>,
    /// Ids committed at or before this time may be missing from the table, for any reason.
    incomplete_ns: Option<u64>,
}

impl CommittedIds {
    /// Creates a table for the entries after `start`.
    pub fn new(window_ns: u64, capacity: usize, start: &Tip) -> Self {
        let incomplete_ns = (start.next_offset > 0).then_some(start.time_ns);
        let (times, order) = (HashMap::default(), VecDeque::new());
        Self { times, order, window_ns, capacity, forgotten_ns: None, incomplete_ns }
    }

    /// Checks whether `id` is a duplicate. The check covers the period from one deduplication window before the event's
    /// arrival until now.
    pub fn look_up(&self, id: &EventId, now_ns: u64, age: Age) -> Lookup {
        let age = if is_enabled(Safeguard::WaitingCounts) { age } else { Age::default() };
        let arrived_ns = now_ns.saturating_sub(age.waited_ns).max(age.log_time_ns).min(now_ns);
        let since_ns = arrived_ns.saturating_sub(self.window_ns);
        if self.times.get(id).is_some_and(|time| *time >= since_ns) {
            return Lookup::Committed;
        }
        let Some(incomplete_ns) = self.incomplete_ns.filter(|time| *time >= since_ns) else { return Lookup::Absent };
        // If the table covers less time than it should, both the window and the allowed wait shrink.
        let allowed_ns = (now_ns.saturating_sub(incomplete_ns) / 2).max(QUEUEING_NS.min(self.window_ns / 2));
        if age.waited_ns > self.window_ns || now_ns - arrived_ns > allowed_ns {
            Lookup::Unknown
        } else {
            Lookup::Absent
        }
    }

    /// Inserts an id that was committed at `time_ns`. Times must not decrease between calls.
    pub fn insert(&mut self, id: EventId, time_ns: u64) {
        self.times.insert(id, time_ns);
        self.order.push_back((time_ns, id));
        let kept_ns = self.window_ns.saturating_mul(2);
        while let Some((time, id)) = self.order.pop_front_if(|(time, _)| time.saturating_add(kept_ns) < time_ns) {
            self.forget(time, &id);
        }
        while self.times.len() > self.capacity
            && let Some((time, id)) = self.order.pop_front()
        {
            if self.forget(time, &id) {
                self.forgotten_ns = Some(time);
            }
        }
    }

    /// Removes `id` unless it was committed again after `time`. Returns whether it was removed.
    fn forget(&mut self, time: u64, id: &EventId) -> bool {
        let is_latest = self.times.get(id) == Some(&time);
        if is_latest {
            self.times.remove(id);
            self.incomplete_ns = Some(time);
        }
        is_latest
    }

    /// Returns the effective deduplication window at `now_ns`, in nanoseconds. It is shorter than the configured window
    /// while the table is over capacity.
    pub fn window_ns(&self, now_ns: u64) -> u64 {
        match self.forgotten_ns {
            Some(forgotten) if is_enabled(Safeguard::ShortWindowIsReported) => {
                self.window_ns.min(now_ns.saturating_sub(forgotten).saturating_sub(1))
            }
            _ => self.window_ns,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(number: u8) -> EventId {
        [number; 16]
    }

    impl CommittedIds {
        fn contains(&self, id: &EventId, now_ns: u64) -> bool {
            self.look_up(id, now_ns, Age::default()) == Lookup::Committed
        }
    }

    #[test]
    fn delayed_event_is_checked_as_of_its_arrival_or_expires() {
        let mut ids = CommittedIds::new(100, 10, &Tip::default());
        let waited = |waited_ns| Age { waited_ns, log_time_ns: 0 };
        ids.insert(id(1), 1000);
        ids.insert(id(2), 1190);
        assert_eq!([89, 90].map(|ns| ids.look_up(&id(1), 1190, waited(ns))), [Lookup::Absent, Lookup::Committed]);
        // No id has been evicted yet, so the check works for any wait.
        assert_eq!(ids.look_up(&id(3), 1190, waited(1000)), Lookup::Absent);
        ids.insert(id(4), 1300);
        assert_eq!([199, 200].map(|ns| ids.look_up(&id(1), 1300, waited(ns))), [Lookup::Absent, Lookup::Unknown]);
        // The cluster had no leader during the wait.
        assert_eq!(ids.look_up(&id(3), 1300, Age { waited_ns: 1000, log_time_ns: 1300 }), Lookup::Absent);
    }

    #[test]
    fn a_full_table_admits_new_events_and_refuses_a_backlog() {
        let mut ids = CommittedIds::new(100, 2, &Tip::default());
        (0..9).for_each(|number| ids.insert(id(number), 1000 + u64::from(number) * 10));
        let after = |waited_ns| ids.look_up(&id(0), 1080, Age { waited_ns, log_time_ns: 0 });
        assert_eq!([0, 80].map(after), [Lookup::Absent, Lookup::Unknown]);
    }

    #[test]
    fn id_is_remembered_for_one_window() {
        let mut ids = CommittedIds::new(100, 10, &Tip::default());
        ids.insert(id(1), 1000);
        assert!(ids.contains(&id(1), 1100) && !ids.contains(&id(1), 1101) && !ids.contains(&id(2), 1000));
        // An id that is committed again after its window is remembered for another window.
        ids.insert(id(1), 1150);
        ids.insert(id(2), 1200);
        assert!(ids.contains(&id(1), 1250));
    }

    #[test]
    fn full_table_reports_a_shorter_window() {
        let mut ids = CommittedIds::new(100, 3, &Tip::default());
        (0..3).for_each(|number| ids.insert(id(number), 1000 + u64::from(number) * 10));
        assert_eq!(ids.window_ns(1020), 100);
        ids.insert(id(3), 1030);
        assert_eq!((ids.contains(&id(0), 1030), ids.contains(&id(1), 1030)), (false, true));
        assert_eq!(ids.window_ns(1030), 29);
        // The evicted id soon falls outside the window.
        assert_eq!(ids.window_ns(1200), 100);
    }
}
