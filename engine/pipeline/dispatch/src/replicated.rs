//! Dispatches events on replicated topics to the cluster, regardless of their class.

use eventstream_core::memory::Event;
use eventstream_protocol::Topics;

use super::dispatcher::{Dispatcher, Router};
use super::link::Link;
use super::routes::Destination;
use super::spill::SpillPool;

/// The route for events on replicated topics. Like each class, it has its own link and spill pool, so that a stalled
/// cluster does not affect other topics.
pub struct ReplicatedRoute {
    pub topics: Topics,
    pub has_leader: Box<dyn Fn() -> bool + Send>,
    pub link: Link,
    pub spill: SpillPool,
}

/// The dispatcher's state for a [`ReplicatedRoute`].
pub(super) struct Replicated {
    pub topics: Topics,
    has_leader: Box<dyn Fn() -> bool + Send>,
    /// Index of the route's link, which comes after the links of all classes.
    pub link: usize,
    pub spill: SpillPool,
}

impl Dispatcher {
    /// Enables routing of replicated topics to the cluster.
    pub fn with_replicated(mut self, route: Option<ReplicatedRoute>) -> Self {
        if let Some(ReplicatedRoute { topics, has_leader, link, spill }) = route {
            let router = &mut self.router;
            router.replicated = Some(Replicated { topics, has_leader, link: router.links.len(), spill });
            router.links.push(link);
            router.barriers.push(0);
        }
        self
    }
}

impl Router {
    /// Returns the destination of an event on a replicated topic.
    pub(super) fn replicated_destination(&self, event: &Event) -> Option<Destination> {
        let route =
            self.replicated.as_ref().filter(|route| route.topics.have(self.frames.view(event).topic_bytes()))?;
        Some(Destination { link: route.link as u32, word: 0 })
    }

    /// Returns whether `link` leads to a cluster that has no leader.
    pub(super) fn lacks_quorum(&self, link: u32) -> bool {
        self.replicated.as_ref().is_some_and(|route| route.link == link as usize && !(route.has_leader)())
    }
}
