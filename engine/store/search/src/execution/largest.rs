//! Holds the events with the largest values until the scan ends.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use eventstream_client::Event;

use super::{Execution, held_bytes};

#[derive(Default)]
pub(super) struct Largest {
    /// The events by rank and arrival, each with whether it is not known to be committed.
    events: BTreeMap<(Reverse<i64>, u64), (Event, bool)>,
    arrived_count: u64,
    bytes: usize,
    /// The highest rank that was given up for lack of memory. No lower one may take its place.
    floor: Option<i64>,
}

impl<E> Execution<'_, E> {
    pub(super) fn keep_largest(&mut self, event: Event, is_unconfirmed: bool, count: u64) {
        let largest = &mut self.largest;
        let rank = self.plan.query.rank(event.topic.as_bytes(), &event.payload);
        let Some(rank) = rank.filter(|_| rank > largest.floor) else { return };
        largest.arrived_count += 1;
        largest.bytes += held_bytes(&event);
        largest.events.insert((Reverse(rank), largest.arrived_count), (event, is_unconfirmed));
        while (largest.events.len() as u64 > count || largest.bytes > self.plan.limits.memory_bytes)
            && let Some(((Reverse(rank), _), (event, _))) = largest.events.pop_last()
        {
            largest.bytes -= held_bytes(&event);
            largest.floor = ((largest.events.len() as u64) < count).then_some(rank);
        }
    }

    pub(super) fn emit_largest(&mut self, count: u64) -> Result<(), E> {
        let Largest { events, floor, .. } = std::mem::take(&mut self.largest);
        if floor.is_some() && (events.len() as u64) < count {
            self.omit("memory", format!("only the largest {} events fit into search.memory_bytes", events.len()));
        }
        for (event, is_unconfirmed) in events.into_values() {
            if self.emit_event(event)?.is_break() {
                break;
            }
            self.unconfirmed_count += u64::from(is_unconfirmed);
        }
        Ok(())
    }
}
