//! Counts and logs the sequence gaps and resets of inputs.
//!
//! - **Thread**: the control thread.
//! - **Overload**: each feed logs each kind of problem at most once every ten seconds, with the total since the
//!   previous message.

use std::collections::HashMap;
use std::sync::Arc;

use eventstream_core::runtime::clock::Nanos;
use eventstream_ingest::inputs::{Feed, InputEntry, InputTable, Review};
use eventstream_text::throttle::Throttle;

const LOG_TARGET: &str = "eventstream::engine::feeds";

/// The feeds of the configured inputs, keyed by memory address.
#[derive(Default)]
pub(crate) struct FeedWatch(HashMap<usize, WatchedFeed>);

struct WatchedFeed {
    feed: Arc<Feed>,
    inputs: Vec<InputEntry>,
    unlogged: Review,
    /// Limits the messages about gaps, resets and untracked messages, in that order.
    throttles: [Throttle<10>; 3],
}

impl FeedWatch {
    /// Checks all feeds for sequence gaps and resets. Gaps that might still be filled are reported only if `is_final`
    /// is set or a reload has removed the feed.
    pub fn review(&mut self, table: &InputTable, now: Nanos, is_final: bool) {
        let mut removed = std::mem::take(&mut self.0);
        for entry in table.configured() {
            let Some(feed) = entry.feed() else { continue };
            let key = Arc::as_ptr(feed).addr();
            let watched = self.0.entry(key).or_insert_with(|| {
                let (unlogged, throttles) =
                    removed.remove(&key).map(|old| (old.unlogged, old.throttles)).unwrap_or_default();
                WatchedFeed { feed: feed.clone(), inputs: Vec::new(), unlogged, throttles }
            });
            watched.inputs.push(entry.clone());
        }
        removed.values_mut().for_each(|watched| watched.review(now, true));
        self.0.values_mut().for_each(|watched| watched.review(now, is_final));
    }
}

impl WatchedFeed {
    fn review(&mut self, now: Nanos, is_final: bool) {
        let review = self.feed.review(now, is_final);
        self.inputs.iter().for_each(|entry| entry.add_sequence_counts(review.counts));
        let Review { counts, first_gap, first_reset } = &mut self.unlogged;
        *counts += review.counts;
        (*first_gap, *first_reset) = (first_gap.or(review.first_gap), first_reset.or(review.first_reset));

        let names = || self.inputs.iter().map(|entry| &*entry.input.name).collect::<Vec<_>>().join(", ");
        let is_due = |throttle: &Throttle<10>| throttle.allows_at(now) || is_final;
        let [gap_log, reset_log, untracked_log] = &self.throttles;
        if let Some(gap) = first_gap.take_if(|_| is_due(gap_log)) {
            let (gaps, missing) = (std::mem::take(&mut counts.gaps), std::mem::take(&mut counts.missing));
            tracing::warn!(
                target: LOG_TARGET, inputs = names(), sender = %gap.sender, first_missing = gap.number, gaps, missing,
                "sequence gap: messages were lost in the network or dropped by the kernel. If the id is not a \
                 message counter, set `sequence: off` in the `id` setting"
            );
        }
        if let Some(reset) = first_reset.take_if(|_| is_due(reset_log)) {
            let resets = std::mem::take(&mut counts.resets);
            if self.inputs.iter().any(|entry| entry.input.id_options.reset) {
                tracing::info!(
                    target: LOG_TARGET, inputs = names(), sender = %reset.sender, restarted_at = reset.number, resets,
                    "sequence reset: a new session has started"
                );
            } else {
                tracing::warn!(
                    target: LOG_TARGET, inputs = names(), sender = %reset.sender, restarted_at = reset.number, resets,
                    "sequence reset: messages that reuse a number from the previous sequence within the \
                     deduplication window (dedup.window_ms) are dropped as duplicates. To keep them, set `reset: \
                     true` in the `id` setting, or `scope: sender` if each sender has its own sequence"
                );
            }
        }
        if counts.untracked > 0 && is_due(untracked_log) {
            let untracked = std::mem::take(&mut counts.untracked);
            tracing::warn!(
                target: LOG_TARGET, inputs = names(), untracked,
                "sequence tracking is incomplete: ids are not numbers, or the feed has too many senders or gaps. \
                 Check `sequence` in the `id` setting, or spread the senders over several topics"
            );
        }
    }
}
