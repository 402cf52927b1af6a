//! Tracks which log each event of a durable or group subscription came from.
//!
//! After a reconnect, the subscription may be reading a different log, where the same offsets refer to different
//! events. Logs are therefore numbered from 1 in the order in which they were seen, and each event carries its log
//! number in `sub`.

use std::sync::Arc;

use crate::types::Event;

#[derive(Debug, Default)]
pub(crate) struct Logs {
    seen: Vec<Option<Arc<str>>>,
    /// The number of the current log, or 0 before the first subscription is accepted.
    number: usize,
}

impl Logs {
    pub fn current(&self) -> Option<&str> {
        self.seen.get(self.number.checked_sub(1)?)?.as_deref()
    }

    /// Sets the current log. Returns whether it has changed.
    pub fn switch_to(&mut self, log: &Option<Arc<str>>) -> bool {
        let index = self.seen.iter().position(|seen| seen == log).unwrap_or(self.seen.len());
        if index == self.seen.len() {
            self.seen.push(log.clone());
        }
        std::mem::replace(&mut self.number, index + 1) != self.number
    }

    pub fn tag(&self, event: &mut Event) {
        event.sub = self.number as u32;
    }

    /// Returns `false` if the event came from a log other than the current one. An unknown log number counts as the
    /// current log, because the caller may have constructed the event.
    pub fn has(&self, event: &Event) -> bool {
        let number = event.sub as usize;
        number == self.number || !(1..=self.seen.len()).contains(&number)
    }
}
