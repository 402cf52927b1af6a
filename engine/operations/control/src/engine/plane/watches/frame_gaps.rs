//! Reports the gaps in the numbers of frames, as those of one feed on `listen.udp_port`.
//!
//! For replicated frames, this node is only one path. The cluster's log says which of them are missing.

use eventstream_cluster::AgreedGaps;
use eventstream_core::dedup::{GapReview, SkippedNumbers};
use eventstream_core::runtime::clock::Nanos;
use eventstream_core::runtime::lock;
use eventstream_ingest::inputs::{GRACE_NS, Gap, PathLoss, Review, Stage, Subject};
use eventstream_metrics::{Counter, InputSequence, SequenceLoss};

use super::losses::Losses;
use crate::engine::plane::ControlPlane;

#[derive(Default)]
pub(super) struct FrameGaps {
    losses: Losses,
    /// The reported numbers that have not arrived since.
    missing_count: u64,
    /// Whether this node has missed replicated frames.
    has_other_paths: bool,
}

fn count_of(gap: &SkippedNumbers) -> u64 {
    gap.numbers.end - gap.numbers.start
}

impl FrameGaps {
    pub fn review(
        &mut self,
        plane @ ControlPlane { observers, services, .. }: &ControlPlane,
        now: Nanos,
        stage: Stage,
    ) {
        let Some(table) = observers.dedup.as_ref().filter(|it| it.ids().config().tracks_gaps()) else { return };
        let Some(entry) = services.inputs.load().frame_port().cloned() else { return };
        let mut own = match stage {
            Stage::Running => table.ids().review_gaps(now.saturating_sub(GRACE_NS)),
            Stage::Ended if plane.run.data_directory.is_none() => table.ids().review_gaps(Nanos::MAX),
            // The next run publishes the events.
            Stage::Ended | Stage::HandedOver => GapReview::default(),
        };
        let input_key = entry.key_in_feed();
        let loss = |gap: &SkippedNumbers| PathLoss { input_key, sender: gap.sender, count: count_of(gap) as i64 };
        let path_losses = own.gaps.iter().filter(|gap| !gap.sender.is_unspecified()).map(loss).collect();
        self.has_other_paths |= own.gaps.extract_if(.., |gap| gap.is_replicated).count() > 0;
        self.losses.inputs = vec![entry];
        let late_count = own.late_count;
        let review = Review { path_losses, ..self.convert(own) };
        self.losses.report(review, &services.inputs, stage == Stage::Running, now, stage != Stage::Running);
        for AgreedGaps { review, is_leader } in observers.committed_ids.iter().flat_map(|ids| ids.take_gaps()) {
            // Each node has counted the restarts that it has seen.
            let review = self.convert(GapReview { restart_count: 0, ..review });
            self.losses.report(
                review,
                &services.inputs,
                is_leader && stage == Stage::Running,
                now,
                stage != Stage::Running,
            );
        }
        let mut counters = lock(&services.inputs.gap_counters);
        counters.set(Counter::GAP_MISSING, self.missing_count);
        counters.add(Counter::GAP_LATE, late_count);
        counters.flush();
    }

    /// Counts a table's review, and returns it as that of a feed.
    fn convert(&mut self, review: GapReview) -> Review {
        let missing: u64 = review.gaps.iter().map(count_of).sum();
        self.missing_count = (self.missing_count + missing).saturating_sub(review.found_count);
        let (resets, untracked) = (review.restart_count, review.untracked_count);
        let counts = InputSequence { gaps: review.gaps.len() as u64, missing, resets, untracked };
        let describe = |gap: SkippedNumbers| Gap {
            first: gap.numbers.start,
            last: gap.numbers.end - 1,
            missing: count_of(&gap),
            sender: gap.sender,
            subject: Some(Subject::Producer(gap.producer)),
            topic: Some(gap.topic),
        };
        Review { counts, gaps: review.gaps.into_iter().map(describe).collect(), ..Review::default() }
    }

    pub fn recent_losses(&self) -> impl Iterator<Item = SequenceLoss> {
        self.losses.recent(self.has_other_paths)
    }
}
