//! Passes one agent's summary tables to the `summaries` thread, without ever making the agent wait.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use eventstream_decode::{Partial, Processor};

use super::timing::Stalls;
use super::{lock, unix_now_ns};

#[derive(Default)]
pub(super) struct Exchange {
    /// Unix time of the agent's first message.
    pub created_ns: i64,
    pub stalls: Stalls,
    /// Whether `tables` holds empty tables for the agent. Relaxed, because the mutex orders the tables themselves.
    has_requests: AtomicBool,
    tables: Mutex<Tables>,
}

#[derive(Default)]
struct Tables {
    /// One entry for each aggregation of the plan.
    entries: Vec<Entry>,
    /// The agent's last tables, once it has stopped using the decoder.
    last: Option<Vec<Partial>>,
}

#[derive(Default)]
struct Entry {
    /// The table that the agent is not using.
    spare: Option<Partial>,
    /// Whether the agent has yet to swap its table for `spare`.
    is_requested: bool,
}

impl Exchange {
    pub fn new() -> Self {
        Self { created_ns: unix_now_ns(), ..Self::default() }
    }

    /// Requests the agent's table of the aggregation at `index`. `absorb` must leave the spare table empty.
    pub fn request(
        &self,
        index: usize,
        now_ns: i64,
        allocate: impl FnOnce() -> Partial,
        absorb: impl FnOnce(&mut Partial),
    ) {
        // An agent that responded late to the last request has left a full table.
        let Some(spare) = self.take_spare(index, absorb) else { return };
        let mut spare = spare.unwrap_or_else(allocate);
        spare.set_time(now_ns);
        lock(&self.tables).entries[index] = Entry { spare: Some(spare), is_requested: true };
        self.has_requests.store(true, Ordering::Relaxed);
    }

    /// Passes the table at `index` to `absorb`, if the agent has responded to the request.
    pub fn collect(&self, index: usize, absorb: impl FnOnce(&mut Partial)) {
        if let Some(spare) = self.take_spare(index, absorb) {
            lock(&self.tables).entries[index].spare = spare;
        }
    }

    /// Returns `None` while a request is pending, and otherwise the emptied spare table if there is one.
    fn take_spare(&self, index: usize, absorb: impl FnOnce(&mut Partial)) -> Option<Option<Partial>> {
        let mut spare = {
            let entries = &mut lock(&self.tables).entries;
            entries.resize_with(entries.len().max(index + 1), Entry::default);
            Some(&mut entries[index]).filter(|entry| !entry.is_requested)?.spare.take()
        };
        if let Some(table) = &mut spare {
            absorb(table);
        }
        Some(spare)
    }

    /// Returns whether the agent is still expected to respond to the request at `index`.
    pub fn is_pending(&self, index: usize) -> bool {
        let tables = lock(&self.tables);
        tables.last.is_none() && tables.entries.get(index).is_some_and(|entry| entry.is_requested)
    }

    /// Returns all tables with their indices, once the agent has closed the exchange.
    pub fn take_if_closed(&self) -> Option<Vec<(usize, Partial)>> {
        let mut tables = lock(&self.tables);
        let last = tables.last.take()?;
        let spares = tables.entries.drain(..).enumerate().filter_map(|(index, entry)| Some((index, entry.spare?)));
        Some(spares.chain(last.into_iter().enumerate()).collect())
    }

    /// Swaps the requested tables. The agent calls this during housekeeping.
    pub fn respond(&self, processor: &mut Processor) {
        if !self.has_requests.load(Ordering::Relaxed) {
            return;
        }
        let Ok(mut tables) = self.tables.try_lock() else { return };
        self.has_requests.store(false, Ordering::Relaxed);
        for entry in tables.entries.iter_mut().filter(|entry| entry.is_requested) {
            entry.is_requested = !entry.spare.as_mut().is_some_and(|spare| processor.swap(spare));
        }
    }

    /// Hands over the agent's last tables.
    pub fn close(&self, processor: Processor) {
        lock(&self.tables).last = Some(processor.into_partials());
    }
}
