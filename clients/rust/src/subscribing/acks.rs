//! Reports the outcomes of events, and remembers them in case the engine misses a report.

use super::{Connection, Rejected, Subscribing};
use crate::borrowed::{Delivered, EventRef};
use crate::error::Error;
use crate::subscription::SUB;
use crate::types::Event;
use crate::wire;

/// The engine's default for `max_in_flight`.
const MAX_IN_FLIGHT: u32 = 1024;

impl Subscribing {
    /// Acks events.
    pub fn done(&mut self, events: &[&Event]) -> Result<(), Error> {
        let (offsets, in_flight_max) = (self.offsets(events)?, self.in_flight_max());
        for (event, offset) in events.iter().filter(|event| self.granted_log.has(&event.metadata())).zip(&offsets) {
            self.done.add(&self.granted_log, *event, *offset, in_flight_max);
        }
        if self.connection.is_granted {
            self.connection.settle(&offsets);
        }
        Ok(())
    }

    /// Returns the maximum number of events in flight. This is also the maximum number of acks that can be lost when a
    /// connection fails.
    fn in_flight_max(&self) -> usize {
        self.request.max_in_flight.unwrap_or(MAX_IN_FLIGHT) as usize
    }

    fn check_acks(&self) -> Result<(), Error> {
        let message = "only events of durable and group subscriptions can be acknowledged";
        if self.request.is_kept_by_engine() { Ok(()) } else { Err(Error::Usage(message.into())) }
    }

    /// Returns the offsets of the events, except for those from another log.
    fn offsets(&self, events: &[&Event]) -> Result<Vec<u64>, Error> {
        self.check_acks()?;
        let current = events.iter().map(Delivered::metadata).filter(|event| self.granted_log.has(event));
        let offsets: Option<Vec<u64>> = current.map(|event| event.offset).collect();
        offsets.ok_or_else(|| Error::Usage("only logged events can be acknowledged".into()))
    }

    /// Acks events from the current connection by offset.
    pub fn done_at(&mut self, offsets: &[u64]) -> Result<(), Error> {
        self.check_acks()?;
        self.connection.settle(offsets);
        Ok(())
    }

    /// Rejects an event from the current connection by offset.
    pub fn reject_at(&mut self, offset: u64, reason: &str) -> Result<(), Error> {
        self.check_acks()?;
        self.connection.unacked_count = self.connection.unacked_count.saturating_sub(1);
        wire::encode_reject(&mut self.connection.output, SUB, offset, reason)
    }

    /// Rejects an event, which becomes a dead letter.
    pub fn reject(&mut self, event: &Event, reason: &str) -> Result<(), Error> {
        for offset in self.offsets(&[event])? {
            let (name, is_sent) = (self.done.name(&self.granted_log, event, offset), self.connection.is_granted);
            self.rejected.push_back(Rejected { name, reason: reason.to_owned(), is_sent });
            if self.rejected.len() > self.in_flight_max() {
                self.rejected.pop_front();
            }
            if self.connection.is_granted {
                self.connection.unacked_count = self.connection.unacked_count.saturating_sub(1);
                wire::encode_reject(&mut self.connection.output, SUB, offset, reason)?;
            }
        }
        Ok(())
    }

    /// Requests more time for events. Does nothing while disconnected, because the events will be redelivered.
    pub fn working(&mut self, events: &[&Event]) -> Result<(), Error> {
        let offsets = self.offsets(events)?;
        if offsets.is_empty() { Ok(()) } else { self.working_at(&offsets) }
    }

    pub fn working_at(&mut self, offsets: &[u64]) -> Result<(), Error> {
        self.check_acks()?;
        for offset in offsets.iter().filter(|_| self.connection.is_granted) {
            wire::encode_working(&mut self.connection.output, SUB, *offset)?;
        }
        Ok(())
    }

    /// Returns the rejection reason if the event was rejected and the rejection must be resent.
    pub(super) fn rejection(&mut self, event: EventRef<'_>, offset: u64) -> Option<String> {
        if self.rejected.is_empty() {
            return None;
        }
        let name = self.done.name(&self.granted_log, event, offset);
        let rejected = self.rejected.iter_mut().find(|rejected| rejected.name == name && !rejected.is_sent)?;
        rejected.is_sent = true;
        Some(rejected.reason.clone())
    }
}

impl Connection {
    fn settle(&mut self, offsets: &[u64]) {
        self.done.extend_from_slice(offsets);
        self.unacked_count = self.unacked_count.saturating_sub(offsets.len());
    }
}
