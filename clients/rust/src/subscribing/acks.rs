//! Reports the outcomes of events, and remembers them in case the engine misses a report.

use std::time::Duration;

use serde_json::{Map, Value, json};

use super::{Connection, Rejected, Subscribing};
use crate::borrowed::{Delivered, EventMetadata, EventRef};
use crate::done::DoneEvents;
use crate::error::Error;
use crate::subscription::SUB;
use crate::types::Event;
use crate::{greeting, wire};

/// The engine's default for `max_in_flight`.
const MAX_IN_FLIGHT: u32 = 1024;
const RETRY_DELAY_MAX: Duration = Duration::from_secs(86_400);

impl Subscribing {
    /// Acks events, except for those that were just rejected or retried.
    pub fn done(&mut self, events: &[&Event]) -> Result<(), Error> {
        let is_declined = |event: &Event| {
            event.offset.is_some_and(|offset| self.declined.contains(&self.done.name(&self.granted_log, event, offset)))
        };
        let others = (!self.declined.is_empty()).then(|| events.iter().copied().filter(|event| !is_declined(event)));
        let others = others.map(Vec::from_iter);
        let events = others.as_deref().unwrap_or(events);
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

    fn decline(&mut self, event: &Event, offset: u64) {
        // A rejected event may never return.
        if self.declined.len() >= 2 * self.in_flight_max() {
            self.declined.clear();
        }
        self.declined.insert(self.done.name(&self.granted_log, event, offset));
    }

    fn check_acks(&self) -> Result<(), Error> {
        let message = "only events of durable and group subscriptions can be acknowledged";
        if self.request.is_kept_by_engine() { Ok(()) } else { Err(Error::Usage(message.into())) }
    }

    /// Returns the offsets of the events, except for those from another log or from before a move.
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
            self.decline(event, offset);
            self.rejected.push_back(Rejected { name, reason: reason.to_owned(), is_sent });
            if self.rejected.len() > self.in_flight_max() {
                self.rejected.pop_front();
            }
            if self.connection.is_granted {
                self.reject_at(offset, reason)?;
            }
        }
        Ok(())
    }

    /// Requests a later delivery of an event.
    pub fn retry(&mut self, event: &Event, delay: Duration) -> Result<(), Error> {
        let offset = self.offsets(&[event])?.first().copied();
        self.retry_at(offset, delay)?;
        offset.into_iter().for_each(|offset| self.decline(event, offset));
        Ok(())
    }

    /// Sends nothing without an offset, or while disconnected, because the engine has then taken the event back.
    pub fn retry_at(&mut self, offset: Option<u64>, delay: Duration) -> Result<(), Error> {
        self.check_acks()?;
        if delay > RETRY_DELAY_MAX {
            let limit_ms = RETRY_DELAY_MAX.as_millis();
            let message = format!("the delay of a retry must be at most {limit_ms} ms, not {} ms", delay.as_millis());
            return Err(Error::Usage(message));
        }
        if !self.can_retry {
            return Err(Error::Unsupported(greeting::RETRY.to_owned()));
        }
        let Some(offset) = offset.filter(|_| self.connection.is_granted) else { return Ok(()) };
        self.connection.unacked_count = self.connection.unacked_count.saturating_sub(1);
        let request = json!({"sub": SUB, "offset": offset, "delay_ms": delay.as_millis() as u64});
        wire::encode_json(&mut self.connection.output, wire::RETRY, &request)
    }

    /// Forgets all events and outcomes if a notice or response reports a new move of the name.
    pub(super) fn note_move(&mut self, payload: &Map<String, Value>) {
        let moved_ns = payload.get("moved_ns").and_then(Value::as_u64);
        if self.granted_log.note_move(moved_ns, self.connection.is_granted) {
            self.done = DoneEvents::default();
            self.rejected.clear();
            self.deliveries.clear();
            self.connection.done.clear();
            self.connection.unacked_count = 0;
        }
    }

    /// Returns `false` for an event from another log, or from before a move.
    pub fn is_current(&self, event: &EventMetadata) -> bool {
        self.granted_log.has(event)
    }

    /// Requests more time for events. Does nothing while disconnected, because the events will be redelivered.
    pub fn working(&mut self, events: &[&Event]) -> Result<(), Error> {
        let offsets = self.offsets(events)?;
        if offsets.is_empty() { Ok(()) } else { self.working_at(&offsets) }
    }

    pub fn working_at(&mut self, offsets: &[u64]) -> Result<(), Error> {
        self.check_acks()?;
        for offset in offsets.iter().filter(|_| self.connection.is_granted) {
            wire::encode_json(&mut self.connection.output, wire::WORKING, &json!({"sub": SUB, "offset": offset}))?;
        }
        Ok(())
    }

    /// Returns the rejection reason if the event was rejected and the rejection must be resent.
    pub(super) fn rejection(&mut self, event: EventRef<'_>, offset: u64) -> Option<String> {
        if self.rejected.is_empty() {
            return None;
        }
        let name = self.done.name(&self.granted_log, event, offset);
        // A replayed dead letter must not be rejected again after a reconnect.
        self.rejected.retain(|rejected| rejected.name != name || !rejected.is_sent);
        let rejected = self.rejected.iter_mut().find(|rejected| rejected.name == name)?;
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
