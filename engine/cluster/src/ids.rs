//! The ids of committed events, for two deduplication windows: the window before an event arrived, and as long again for its wait.
//!
//! The table is filled only by applying entries, in the order of the log, and forgets by the time in the log. So it is the same on every node
//! that has applied the same entries.

use std::collections::{HashMap, VecDeque};

use foldhash::fast::RandomState;

use crate::format::Tip;
use crate::mend::{Mend, in_place};

pub type EventId = [u8; 16];

/// When the table is too small for its ids, events that waited less than this are still admitted: they merely queued in a busy cluster.
const QUEUEING_NS: u64 = 5_000_000_000;

/// How long an event has waited since it arrived at a node. The default is an event that arrived just now.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Age {
    pub waited_ns: u64,
    /// The log's time as that node knew it at the arrival. The log's time stops while there is no leader, so such a wait expires no id.
    pub log_time_ns: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lookup {
    Committed,
    Absent,
    /// The event has waited so long that the id of a copy may have been forgotten.
    Unknown,
}

#[derive(Debug)]
pub struct CommittedIds {
    /// With the log's time at which each was committed last.
    times: HashMap<EventId, u64, RandomState>,
    /// Oldest first. An id that was committed again after its window stands here more than once.
    order: VecDeque<(u64, EventId)>,
    window_ns: u64,
    capacity: usize,
    /// The time of the latest id that had to go before its window was over.
    forgotten_ns: Option<u64>,
    /// Ids up to this time may be missing, for whatever reason.
    incomplete_ns: Option<u64>,
}

impl CommittedIds {
    /// Creates a table for the entries after `start`.
    pub fn new(window_ns: u64, capacity: usize, start: &Tip) -> Self {
        let incomplete_ns = (start.next_offset > 0).then_some(start.time_ns);
        let (times, order) = (HashMap::default(), VecDeque::new());
        Self { times, order, window_ns, capacity, forgotten_ns: None, incomplete_ns }
    }

    /// Looks for a copy that was committed within the window before the event arrived, or since.
    pub fn look_up(&self, id: &EventId, now_ns: u64, age: Age) -> Lookup {
        let age = if in_place(Mend::WaitingCounts) { age } else { Age::default() };
        let arrived_ns = now_ns.saturating_sub(age.waited_ns).max(age.log_time_ns).min(now_ns);
        let since_ns = arrived_ns.saturating_sub(self.window_ns);
        if self.times.get(id).is_some_and(|time| *time >= since_ns) {
            return Lookup::Committed;
        }
        let Some(incomplete_ns) = self.incomplete_ns.filter(|time| *time >= since_ns) else { return Lookup::Absent };
        // A table that reaches less far back than it should shortens the window, and the wait that is allowed with it.
        let allowed_ns = (now_ns.saturating_sub(incomplete_ns) / 2).max(QUEUEING_NS.min(self.window_ns / 2));
        if age.waited_ns > self.window_ns || now_ns - arrived_ns > allowed_ns {
            Lookup::Unknown
        } else {
            Lookup::Absent
        }
    }

    /// Enters an id that was committed at `time_ns`, which is not before that of the id entered last.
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

    /// The older entry of an id that was committed again takes nothing with it.
    fn forget(&mut self, time: u64, id: &EventId) -> bool {
        let is_latest = self.times.get(id) == Some(&time);
        if is_latest {
            self.times.remove(id);
            self.incomplete_ns = Some(time);
        }
        is_latest
    }

    /// How long before `now_ns` a duplicate is sure to be found. Shorter than the window while the table is too small for the ids in it.
    pub fn window_ns(&self, now_ns: u64) -> u64 {
        match self.forgotten_ns {
            Some(forgotten) if in_place(Mend::WindowIsHonest) => {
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
    fn an_event_that_waited_is_checked_as_of_its_arrival_or_not_at_all() {
        let mut ids = CommittedIds::new(100, 10, &Tip::default());
        let waited = |waited_ns| Age { waited_ns, log_time_ns: 0 };
        ids.insert(id(1), 1000);
        ids.insert(id(2), 1190);
        assert_eq!([89, 90].map(|ns| ids.look_up(&id(1), 1190, waited(ns))), [Lookup::Absent, Lookup::Committed]);
        // Nothing has been forgotten yet, so any wait can be checked.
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
    fn an_id_is_known_for_its_window_by_the_time_it_is_asked_at() {
        let mut ids = CommittedIds::new(100, 10, &Tip::default());
        ids.insert(id(1), 1000);
        assert!(ids.contains(&id(1), 1100) && !ids.contains(&id(1), 1101) && !ids.contains(&id(2), 1000));
        // Committed again after its window, it is known for another one.
        ids.insert(id(1), 1150);
        ids.insert(id(2), 1200);
        assert!(ids.contains(&id(1), 1250));
    }

    #[test]
    fn a_full_table_shortens_the_window_and_says_so() {
        let mut ids = CommittedIds::new(100, 3, &Tip::default());
        (0..3).for_each(|number| ids.insert(id(number), 1000 + u64::from(number) * 10));
        assert_eq!(ids.window_ns(1020), 100);
        ids.insert(id(3), 1030);
        assert_eq!((ids.contains(&id(0), 1030), ids.contains(&id(1), 1030)), (false, true));
        assert_eq!(ids.window_ns(1030), 29);
        // What it had to forget is soon older than the window.
        assert_eq!(ids.window_ns(1200), 100);
    }
}
