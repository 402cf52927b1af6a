//! Reviews the feeds of the inputs and the numbered frames, on the control thread.

use std::collections::HashMap;
use std::sync::Arc;

use eventstream_core::runtime::clock::Nanos;
use eventstream_ingest::inputs::{Feed, Stage};
use eventstream_metrics::SequenceLoss;

use super::frame_gaps::FrameGaps;
use super::losses::Losses;
use crate::engine::plane::ControlPlane;

#[derive(Default)]
pub(crate) struct FeedWatch {
    /// The feeds of the configured inputs, keyed by memory address.
    feeds: HashMap<usize, (Arc<Feed>, Losses)>,
    frames: FrameGaps,
}

impl FeedWatch {
    /// Checks all feeds. One that a reload has removed ends.
    pub fn review(&mut self, plane: &ControlPlane, now: Nanos, stage: Stage) {
        let cell = &plane.services.inputs;
        let (table, mut removed) = (cell.load(), std::mem::take(&mut self.feeds));
        for entry in table.configured() {
            let Some(feed) = entry.feed() else { continue };
            let key = Arc::as_ptr(feed).addr();
            let (_, losses) = self.feeds.entry(key).or_insert_with(|| {
                let mut losses = removed.remove(&key).map(|(_, losses)| losses).unwrap_or_default();
                losses.inputs.clear();
                (feed.clone(), losses)
            });
            losses.inputs.push(entry.clone());
        }
        let all =
            removed.values_mut().map(|it| (it, Stage::Ended)).chain(self.feeds.values_mut().map(|it| (it, stage)));
        for ((feed, losses), own_stage) in all {
            // After a drain, the next run publishes the events.
            losses.report(feed.review(now, own_stage), cell, stage == Stage::Running, now, own_stage != Stage::Running);
        }
        self.frames.review(plane, now, stage);
    }

    pub fn recent_losses(&self) -> Vec<SequenceLoss> {
        let of_feeds = self.feeds.values().flat_map(|(feed, losses)| losses.recent(feed.has_several_paths()));
        let mut losses: Vec<_> = of_feeds.chain(self.frames.recent_losses()).collect();
        losses.sort_by(|one, other| (&one.input, one.sender).cmp(&(&other.input, other.sender)));
        losses
    }
}
