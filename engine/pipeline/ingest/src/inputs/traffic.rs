//! Classifies an input's datagrams, which determines how long they may wait in the kernel.

use std::time::Duration;

use super::{Destination, InputEntry, InputReader};
use crate::coalescing::Traffic;

/// The shortest window in which the longest wait moves at most 1 % of the records to the next one.
const LONG_WINDOW: Duration = Duration::from_secs(10);

impl InputReader {
    pub(crate) fn traffic_of(&mut self, to: Destination<'_>) -> Traffic {
        match self.find(to).map(|(index, _)| &self.table.entries[index]) {
            Some(entry) if entry.only_aggregates() => Traffic::Aggregated,
            // A message that only one copy of an A/B feed has would arrive far out of order after a longer wait.
            // Copies would leave in bursts that overflow a receiver's buffer.
            Some(entry) if !entry.head.has_ids() && entry.copies.is_none() => {
                let window = entry.decoder.as_ref().and_then(|decoder| decoder.shortest_window());
                if window.is_none_or(|window| window >= LONG_WINDOW) { Traffic::Input } else { Traffic::TimedInput }
            }
            _ => Traffic::Mixed,
        }
    }

    pub(crate) fn ring_traffic(&self) -> Traffic {
        let mut udp = self.table.configured().iter().filter(|entry| entry.input.udp_port.is_some()).peekable();
        if udp.peek().is_some() && udp.all(InputEntry::only_aggregates) { Traffic::Aggregated } else { Traffic::Mixed }
    }
}
