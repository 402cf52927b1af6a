//! Gives all nodes the same answer about missing numbers: the leader reviews its gaps, and appends the result to the log.
//!
//! Followers find the same gaps in the entries that they apply, but only so that they can take over.
//!
//! - **Invariant**: a gap is in the log once. A follower drops its own once it has applied the leader's.

use eventstream_core::dedup::GapReview;
use eventstream_core::runtime::lock;

use super::{CommittedIds, Node, Records};
use crate::format::Kind;

/// Time in which another node can still deliver a skipped number, even if it must first find a new leader.
const GRACE_NS: u64 = 3_000_000_000;
const REVIEW_INTERVAL_NS: u64 = 250_000_000;
/// Maximum number of gaps in an entry.
const GAPS_MAX: usize = 512;
/// The start of a position entry that has a review. Its name would be too long, so it changes no position.
const MARKER: [u8; 4] = [0xff; 4];

/// A review that the log has committed.
pub struct AgreedGaps {
    pub review: GapReview,
    /// Whether this node was the leader, which publishes the gaps as events.
    pub is_leader: bool,
}

impl CommittedIds {
    /// Returns the reviews that have been applied since the last call.
    pub fn take_gaps(&self) -> Vec<AgreedGaps> {
        std::mem::take(&mut lock(&self.agreed_gaps))
    }

    /// Drops the gaps that the leader would have reported by `now_ns`.
    pub(super) fn drop_stale_gaps(&self, now_ns: u64) {
        self.table.review_gaps(now_ns.saturating_sub(2 * GRACE_NS));
    }

    /// Drops this node's gaps that a position entry reports, and returns the entry's review.
    pub(super) fn drop_reported_gaps(&self, payload: &[u8]) -> Option<GapReview> {
        let review = decode(payload)?;
        review.gaps.iter().for_each(|gap| self.table.expedite(gap));
        review.ignored_producers.iter().for_each(|producer| self.table.ignore_gaps_of(*producer));
        self.table.review_gaps(0);
        Some(review)
    }
}

fn decode(payload: &[u8]) -> Option<GapReview> {
    postcard::from_bytes(payload.strip_prefix(&MARKER)?).ok()
}

impl<R: Records> Node<R> {
    /// Proposes the gaps that are due, if this node leads.
    pub(super) fn review_gaps(&mut self, now_ns: u64) {
        let ids = self.ids.shared.clone();
        if !ids.table.config().tracks_gaps() || now_ns.abs_diff(self.reviewed_ns) < REVIEW_INTERVAL_NS {
            return;
        }
        self.reviewed_ns = now_ns;
        if !self.leads() {
            return ids.drop_stale_gaps(now_ns);
        }
        // The entries of the previous leader may still report gaps.
        if self.check_term(self.term()).is_err() {
            return;
        }
        let mut review = ids.table.review_gaps(now_ns.saturating_sub(GRACE_NS));
        let mut gaps = std::mem::take(&mut review.gaps).into_iter();
        let mut producers = std::mem::take(&mut review.ignored_producers).into_iter();
        while gaps.len() + producers.len() > 0 || review != GapReview::default() {
            let gaps = gaps.by_ref().take(GAPS_MAX).collect();
            let ignored_producers = producers.by_ref().take(GAPS_MAX).collect();
            let part = GapReview { gaps, ignored_producers, ..std::mem::take(&mut review) };
            let mut payload = MARKER.to_vec();
            postcard::to_extend(&part, &mut payload).expect("a review has a known length");
            // Raft refuses this during a transfer of leadership. The next leader then has the same gaps.
            let _ = self.raft.propose(self.stamp(Kind::Position, 0), payload);
        }
    }

    /// Applies a position entry, which may have a review.
    pub(super) fn apply_gaps(&self, payload: &[u8], is_own: bool) {
        let ids = &self.ids.shared;
        let review = if is_own { decode(payload) } else { ids.drop_reported_gaps(payload) };
        lock(&ids.agreed_gaps).extend(review.map(|review| AgreedGaps { review, is_leader: self.leads() }));
    }
}
