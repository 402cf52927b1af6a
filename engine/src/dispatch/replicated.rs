//! Dispatches events on replicated topics to the cluster, regardless of their class.

use super::dispatcher::{Dispatcher, Router};
use super::link::Link;
use super::spill::SpillPool;
use crate::frame::Class;
use crate::memory::Event;
use crate::metrics::DeadLetterReason;
use crate::replication::{NodeLink, Topics};
use crate::runtime::clock::Nanos;

/// The route for events on replicated topics. Like each class, it has its own link and spill pool, so that a stalled
/// cluster does not affect other topics.
pub(crate) struct ReplicatedRoute {
    pub topics: Topics,
    pub node: NodeLink,
    pub link: Link,
    pub spill: SpillPool,
}

/// The dispatcher's state for a [`ReplicatedRoute`].
pub(super) struct Replicated {
    pub topics: Topics,
    node: NodeLink,
    /// Index of the route's link, which comes after the links of all classes.
    pub link: usize,
    pub spill: SpillPool,
}

impl Dispatcher {
    /// Enables routing of replicated topics to the cluster.
    pub(crate) fn with_replicated(mut self, route: Option<ReplicatedRoute>) -> Self {
        if let Some(ReplicatedRoute { topics, node, link, spill }) = route {
            let router = &mut self.router;
            router.replicated = Some(Replicated { topics, node, link: router.links.len(), spill });
            router.links.push(link);
            router.barriers = Some(vec![0; router.links.len()].into());
        }
        self
    }
}

impl Router {
    /// Dead-letters an event whose link is full, or returns the event if it can be parked.
    #[cold]
    pub(super) fn handle_full_link(&mut self, event: Event, class: Class, link: usize, now: Nanos) -> Option<Event> {
        if self.bursts.may_wait(&event, &self.links[link], now) {
            return Some(event);
        }
        if self.replicated.as_ref().is_some_and(|lane| lane.link == link && !lane.node.has_leader()) {
            self.dead_letters.explain_no_quorum();
        }
        self.dead_letter(event, class, DeadLetterReason::LinkFull, now);
        None
    }
}
