//! Preserves per-topic ordering while the dispatcher switches to a new topic table.

use std::sync::Arc;

use eventstream_core::memory::Event;
use eventstream_core::runtime::clock::Nanos;

use super::dispatcher::Router;
use super::link::Link;
use super::routes::Destination;
use super::topic_table::TopicTable;

impl Router {
    /// Switches to the latest topic table. The previous table's routes stay in effect until the events queued under it
    /// have completed.
    #[cold]
    pub(super) fn change_table(&mut self, current: &mut Arc<TopicTable>) {
        for (barrier, link) in self.barriers.iter_mut().zip(&self.links) {
            *barrier = link.sequence();
        }
        self.backlog.iter_mut().for_each(|backlog| backlog.mark_outdated(&self.links));
        let (version, table) = self.topics.load();
        self.table_version = version;
        self.routes.matched.reset(&table);
        self.previous_table = Some(std::mem::replace(current, table));
    }

    /// Returns whether the events that were pushed to a link's ring under the old table have completed. Once true, the
    /// result never changes, because later events use their new routes.
    fn has_ended(&self, link: usize) -> bool {
        self.previous_table.is_none() || self.links[link].consumed() >= self.barriers[link]
    }

    #[cold]
    pub(super) fn end_transition(&mut self) {
        self.links.iter_mut().for_each(Link::poll_feed);
        let is_done = |(index, link)| {
            self.has_ended(index) && self.backlog.as_ref().is_none_or(|backlog| !backlog.holds_moved(index, link))
        };
        if self.links.iter().enumerate().all(is_done) {
            // The control plane still holds a reference to the old table, so this does not deallocate.
            self.previous_table = None;
        }
    }

    /// Routes an event while the topic table is being replaced. If its topic has moved to another link, the event must
    /// not overtake those on the old one. A datagram event waits in the backlog, and any other uses the old link.
    #[cold]
    pub(super) fn route_in_transition(&mut self, event: Event, new: Destination, now: Nanos) {
        let old = self.previous_table.as_ref().map_or(new, |table| self.routes.of(table, &event));
        let index = old.link as usize;
        match self.backlog.as_ref().filter(|_| !self.frames.slot(&event).is_reliable()) {
            _ if old.link == new.link => self.deliver(event, new, now),
            Some(backlog) if backlog.holds_moved(index, &self.links[index]) => {
                self.admit_or_shed(event, new, old.link, now)
            }
            None if !self.has_ended(index) => match self.forward(event, old, now) {
                Ok(()) => self.barriers[index] = self.links[index].sequence(),
                Err(event) => self.overflow(event, old.link, now),
            },
            _ => self.deliver(event, new, now),
        }
    }
}
