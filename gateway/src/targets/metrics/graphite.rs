//! The Graphite target. Its plain text protocol has no acknowledgements, so points are kept until they have settled.

use std::mem::take;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use super::merge::Merger;
use super::paths::Paths;
use crate::config::{Bridge, GraphiteTarget};
use crate::item::{Item, count_in_first_log};
use crate::positions::PositionSet;
use crate::stop::Stop;
use crate::sync::lock;
use crate::targets::stream::Unconfirmed;
use crate::targets::{Counts, Failure, Fault, Receipt, Response, Target};

pub struct Graphite {
    address: String,
    paths: Paths,
    unconfirmed: Unconfirmed,
}

impl Graphite {
    pub fn new(config: &Arc<GraphiteTarget>, bridge: &Bridge, merger: &Arc<Mutex<Merger>>) -> Self {
        lock(merger).memory_bytes = Some(bridge.memory_bytes);
        Self {
            address: config.address.clone(),
            paths: Paths::new(config, &bridge.shape, merger),
            unconfirmed: Unconfirmed::new(config.link(), bridge.memory_bytes / 2 / bridge.lanes()),
        }
    }
}

impl Target for Graphite {
    fn send(&mut self, items: &[Item<'_>]) -> Response {
        let (mut lines, mut ends, mut failures) = (String::new(), Vec::new(), Vec::new());
        for (index, item) in items.iter().enumerate() {
            match self.paths.append(item, &mut lines) {
                Ok(()) => ends.push((item.position(), lines.len())),
                Err(reason) => failures.push((index, Fault::Event.because(reason))),
            }
        }
        if let Some(first) = items.first() {
            self.unconfirmed.push(first.log, lines.as_bytes(), &ends);
        }
        Response::stored_except(items.len(), failures)
    }

    /// A receipt names only one log.
    fn fitting(&self, items: &[Item<'_>]) -> usize {
        count_in_first_log(items)
    }

    fn take_counts(&mut self) -> Counts {
        // A point that is sent again replaces the first, so it is no duplicate.
        Counts { incomplete: take(&mut self.paths.incomplete_count), resent: 0, ..take(&mut self.unconfirmed.counts) }
    }

    fn flush_at(&self) -> Option<Instant> {
        self.unconfirmed.due_at()
    }

    fn flush(&mut self) -> Result<Option<Receipt>, Failure> {
        let failure = |reason| Fault::UNAVAILABLE.because(format!("{}: {reason}", self.address));
        let receipt = self.unconfirmed.advance().map_err(failure)?;
        receipt.iter().for_each(|receipt| lock(&self.paths.merger).forget_settled(receipt.positions.last()));
        Ok(receipt)
    }

    fn stop(&mut self, stop: &Arc<Stop>) -> PositionSet {
        self.unconfirmed.stop(stop)
    }

    fn outage(&self) -> Option<String> {
        self.unconfirmed.outage().map(|reason| format!("{}: {reason}", self.address))
    }
}
