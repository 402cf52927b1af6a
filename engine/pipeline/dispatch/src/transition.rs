//! Preserves per-topic ordering while the dispatcher switches to a new topic table.

use std::sync::Arc;

use eventstream_core::memory::Event;
use eventstream_core::runtime::clock::Nanos;

use super::dispatcher::Router;
use super::link::Link;
use super::routes::Destination;
use super::topic_table::TopicTable;

/// Keeps the previous table's routes in effect until the events queued under it have completed.
pub(super) struct Transition {
    previous: Arc<TopicTable>,
    /// For each link, the sequence number up to which events were queued under the old table.
    barriers: Box<[u64]>,
}

impl Router {
    /// Switches to the latest topic table, unless an earlier change is still in progress.
    #[cold]
    pub(super) fn change_table(&mut self, current: &mut Arc<TopicTable>) {
        let Some(mut barriers) = self.barriers.take() else { return };
        for (barrier, link) in barriers.iter_mut().zip(&self.links) {
            *barrier = link.sequence();
        }
        self.backlog.iter_mut().for_each(|backlog| backlog.mark_outdated(&self.links));
        let (version, table) = self.topics.load();
        self.table_version = version;
        self.routes.matched.reset(&table);
        self.transition = Some(Transition { previous: std::mem::replace(current, table), barriers });
    }

    /// Returns whether the events that were pushed to a link's ring under the old table have completed. Once true, the
    /// result never changes, because later events use their new routes.
    fn has_ended(&self, link: usize) -> bool {
        self.transition.as_ref().is_none_or(|transition| self.links[link].consumed() >= transition.barriers[link])
    }

    #[cold]
    pub(super) fn end_transition(&mut self) {
        self.links.iter_mut().for_each(Link::poll_feed);
        let is_done = |(index, link)| {
            self.has_ended(index) && self.backlog.as_ref().is_none_or(|backlog| !backlog.holds_moved(index, link))
        };
        if self.links.iter().enumerate().all(is_done)
            && let Some(transition) = self.transition.take()
        {
            // The control plane still holds a reference to the old table, so this does not deallocate.
            self.barriers = Some(transition.barriers);
        }
    }

    /// Routes an event while the topic table is being replaced. If its topic has moved to another link, the event must
    /// not overtake those on the old one. A datagram event waits in the backlog, and any other uses the old link.
    #[cold]
    pub(super) fn route_in_transition(&mut self, event: Event, new: Destination, now: Nanos) {
        let old = self.transition.as_ref().map_or(new, |transition| self.routes.of(&transition.previous, &event));
        let index = old.link as usize;
        match self.backlog.as_ref().filter(|_| !self.frames.slot(&event).is_reliable()) {
            _ if old.link == new.link => self.deliver(event, new, now),
            Some(backlog) if backlog.holds_moved(index, &self.links[index]) => {
                self.admit_or_shed(event, new, old.link, now)
            }
            None if !self.has_ended(index) => match (self.forward(event, old, now), &mut self.transition) {
                (Ok(()), Some(transition)) => transition.barriers[index] = self.links[index].sequence(),
                (Ok(()), None) => {}
                (Err(event), _) => self.overflow(event, old.link, now),
            },
            _ => self.deliver(event, new, now),
        }
    }
}
