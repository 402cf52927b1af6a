//! The link to the cluster, to which the topic table routes replicated topics.

use super::dispatcher::{Dispatcher, Router};
use super::link::Link;
use super::spill::SpillPool;

/// The route for events on replicated topics. Like each class, it has its own link and spill pool, so that a stalled
/// cluster does not affect other topics.
pub struct ReplicatedRoute {
    pub has_leader: Box<dyn Fn() -> bool + Send>,
    pub link: Link,
    pub spill: SpillPool,
}

/// The dispatcher's state for a [`ReplicatedRoute`].
pub(super) struct Replicated {
    has_leader: Box<dyn Fn() -> bool + Send>,
    /// Index of the route's link, which comes after the links of all classes.
    pub link: usize,
    pub spill: SpillPool,
}

impl Dispatcher {
    /// Enables routing of replicated topics to the cluster.
    pub fn with_replicated(mut self, route: Option<ReplicatedRoute>) -> Self {
        if let Some(ReplicatedRoute { has_leader, link, spill }) = route {
            let router = &mut self.router;
            router.replicated = Some(Replicated { has_leader, link: router.links.len(), spill });
            router.links.push(link);
            router.barriers.push(0);
        }
        self
    }
}

impl Router {
    /// Returns whether `link` leads to a cluster that has no leader.
    pub(super) fn lacks_quorum(&self, link: u32) -> bool {
        self.replicated.as_ref().is_some_and(|route| route.link == link as usize && !(route.has_leader)())
    }
}
