//! Finds the fields of a filter that no event has had, which are usually misspelled.

use std::time::{Duration, Instant};

use super::{PayloadFilter, Stored};
use crate::value::FieldId;

/// Time from the first event until a field is reported, in which the events of other senders can bring it.
const GRACE: Duration = Duration::from_secs(10);

/// The fields that a filter tests and has not seen. Once it has seen all, the watch costs only a branch.
#[derive(Clone, Debug)]
pub struct FieldWatch {
    unseen: Vec<(FieldId, String)>,
    first_event_at: Option<Instant>,
}

impl FieldWatch {
    pub fn new(filter: &PayloadFilter) -> Self {
        Self { unseen: filter.tested_fields(), first_event_at: None }
    }

    /// Accounts for one event.
    #[inline]
    pub fn note(&mut self, now: impl FnOnce() -> Instant, is_present: impl Fn(FieldId) -> bool) {
        if !self.unseen.is_empty() {
            self.first_event_at.get_or_insert_with(now);
            self.unseen.retain(|(field, _)| !is_present(*field));
        }
    }

    /// Accounts for the events that another watch of the same filter has seen.
    pub fn merge(&mut self, other: &Self) {
        self.first_event_at = self.first_event_at.or(other.first_event_at);
        self.unseen.retain(|field| other.unseen.contains(field));
    }

    /// Returns the names of the fields that should have occurred by now.
    pub fn overdue(&self, now: Instant) -> Vec<String> {
        let is_due = self.first_event_at.is_some_and(|first| now >= first + GRACE);
        self.unseen.iter().filter(|_| is_due).map(|(_, name)| name.clone()).collect()
    }
}

impl PayloadFilter {
    /// Like [`matches`](Self::matches), and updates this filter's `watch`.
    pub fn matches_watched(&mut self, payload: &[u8], watch: &mut FieldWatch, now: Instant) -> bool {
        let record = self.scanner.scan(payload, None).ok();
        watch.note(|| now, |field| record.as_ref().is_some_and(|record| record.present_fields() >> field & 1 == 1));
        record.is_some_and(|record| self.filter.matches(&Stored(&record, &self.counters)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_field_is_reported_after_the_first_event_until_it_occurs() {
        let (mut filter, now) = (PayloadFilter::new("a == 1 and b").unwrap(), Instant::now());
        let mut watch = FieldWatch::new(&filter);
        assert!(watch.overdue(now + GRACE).is_empty());
        for (payload, overdue) in [("text", "ab"), (r#"{"b":1}"#, "a"), (r#"{"a":2}"#, "")] {
            assert!(!filter.matches_watched(payload.as_bytes(), &mut watch, now));
            assert_eq!([now, now + GRACE].map(|time| watch.overdue(time).concat()), ["", overdue]);
        }
    }
}
