//! The dispatcher's credit accounting for sources that support backpressure.

use std::sync::Arc;

use eventstream_core::frame::Class;
use eventstream_core::queue::{Feedback, Lane, Progress};

use super::dispatcher::Router;
use super::link::Link;

/// The account of a source that uses credit-based flow control, such as a TCP agent.
pub struct SourceAccount {
    /// The source's frame pool, which all classes share.
    pub pool: u8,
    /// The source's pool for large frames.
    pub large: Option<u8>,
    /// Credit quota per class. A class is considered full once its in-flight events have consumed this many credits.
    pub class_credits: u64,
    pub feedback: Arc<Feedback>,
}

impl SourceAccount {
    /// Sums `count` over the source's pools.
    #[inline]
    pub(super) fn sum(&self, count: impl Fn(u8) -> u64) -> u64 {
        count(self.pool) + self.large.map_or(0, count)
    }
}

impl Router {
    /// Returns the dispatch progress to report to a source. This includes the classes that have used up their quota of
    /// the source's slots or credits, and whether the replicated route has done so.
    pub(super) fn progress(&self, account: &SourceAccount) -> Progress {
        let settled = account.sum(|pool| self.settled[usize::from(pool)]);
        let mut progress = Progress { dispatched: settled, settled, full: self.held_lanes };
        // Fast path for an idle source. This function runs in every duty cycle, so it delays other sources' events.
        if self.links.iter().all(|link| account.sum(|pool| link.pins(pool).into()) == 0) {
            return progress;
        }
        let classes =
            Class::ALL.into_iter().map(|class| (Lane::Class(class), class, self.routes.workers[class as usize]));
        let replicated = self.replicated.as_ref();
        let replicated = replicated.map(|lane| (Lane::Replicated, Class::Transactional, (lane.link, 1)));
        for (lane, class, (first, count)) in classes.chain(replicated) {
            let links = &self.links[first..first + count];
            let held: u64 = links.iter().map(|link| account.sum(|pool| link.held(pool))).sum();
            let limit = self.pin_limits[class as usize][usize::from(account.pool)];
            let pins_its_share = |link: &Link| link.pins(account.pool) >= limit && !link.is_stalled();
            if held >= account.class_credits || links.iter().any(pins_its_share) {
                progress.full.insert_lane(lane);
            }
            progress.dispatched += held;
        }
        progress
    }
}
