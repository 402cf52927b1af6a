//! Reports the gaps, losses and resets of one feed: as counts, events, findings and log messages.
//!
//! - **Thread**: the control thread.
//! - **Overload**: each feed logs each kind of problem at most once every ten seconds, with the total since the
//!   previous message. A gap whose event does not fit into the outbox counts as untracked.

use std::collections::BTreeMap;
use std::net::IpAddr;

use eventstream_collect::decoding::unix_now_ns;
use eventstream_core::runtime::clock::Nanos;
use eventstream_ingest::inputs::{Gap, InputCell, InputEntry, PathLoss, Review, Subject};
use eventstream_metrics::{InputSequence, SequenceLoss};
use eventstream_text::throttle::Throttle;

const LOG_TARGET: &str = "eventstream::engine::feeds";
/// Time for which a loss remains a finding.
const RECENT_NS: Nanos = 60_000_000_000;
/// The same for a path. Its loss is reported later than the feed's, but must not outlast it.
const PATH_RECENT_NS: Nanos = 55_000_000_000;

/// An input's name, and a sender.
type PathName = (Box<str>, IpAddr);

#[derive(Default)]
pub(super) struct Losses {
    pub inputs: Vec<InputEntry>,
    /// The recent loss of the whole feed, and that of each path, each with the time of its last increase.
    recent: BTreeMap<Option<PathName>, (SequenceLoss, Nanos)>,
    log: FeedLog,
}

/// The problems that a feed has yet to log.
#[derive(Default)]
struct FeedLog {
    counts: InputSequence,
    first_gap: Option<Gap>,
    first_reset: Option<(IpAddr, u64)>,
    /// Limits the messages about gaps, resets and untracked messages, in that order.
    throttles: [Throttle<10>; 3],
}

fn describe(Gap { first, last, subject, .. }: &Gap) -> String {
    let numbers = if first == last { format!("number {first}") } else { format!("numbers {first} to {last}") };
    match subject {
        Some(Subject::Key(key)) => format!("{numbers} of key {key}"),
        Some(Subject::Producer(producer)) => format!("{numbers} of producer {producer}"),
        None => numbers,
    }
}

impl Losses {
    /// Reports a review. `publishes` is whether its gaps become events.
    pub fn report(&mut self, mut review: Review, cell: &InputCell, publishes: bool, now: Nanos, is_last: bool) {
        if publishes {
            review.counts.untracked += review.gaps.iter().filter(|gap| !self.publish(cell, gap)).count() as u64;
        }
        self.count(&review, now);
        self.log.write(&self.inputs, review, now, is_last);
    }

    /// Returns the recent loss of the whole feed, and if it has several paths, that of those that lose more.
    pub fn recent(&self, has_several_paths: bool) -> impl Iterator<Item = SequenceLoss> {
        let shared_count = self.recent.get(&None).map_or(0, |(loss, _)| loss.count);
        let stands_out = move |loss: &SequenceLoss| has_several_paths && loss.count > shared_count;
        self.recent.values().map(|(loss, _)| loss.clone()).filter(move |it| it.latest_gap.is_some() || stands_out(it))
    }

    fn publish(&self, cell: &InputCell, gap: &Gap) -> bool {
        serde_json::to_string(gap).is_ok_and(|payload| cell.decoding.push_gap(&self.inputs[0].input.name, &payload))
    }

    fn count(&mut self, review: &Review, now: Nanos) {
        self.inputs.iter().for_each(|entry| entry.add_sequence_counts(review.counts));
        if review.has_changed_ids {
            self.inputs.iter().for_each(|entry| entry.totals.senders.list().note_changed_ids(unix_now_ns()));
        }
        self.recent
            .retain(|path, (_, time_ns)| now < *time_ns + if path.is_some() { PATH_RECENT_NS } else { RECENT_NS });
        let mut remember = |path, entry: &InputEntry, sender, count, latest_gap| {
            let count = self.recent.get(&path).map_or(0, |(loss, _)| loss.count) + count;
            let input = entry.input.name.to_string();
            self.recent.insert(path, (SequenceLoss { input, sender, count, latest_gap }, now));
        };
        if let Some(gap) = review.gaps.last() {
            remember(None, &self.inputs[0], gap.sender, review.counts.missing, Some(describe(gap)));
        }
        for &PathLoss { input_key, sender, count } in &review.path_losses {
            let Some(entry) = self.inputs.iter().find(|entry| entry.key_in_feed() == input_key) else { continue };
            entry.totals.senders.list().add_missing(sender, count);
            if let Ok(count) = u64::try_from(count) {
                remember(Some((entry.input.name.clone(), sender)), entry, sender, count, None);
            }
        }
    }
}

impl FeedLog {
    fn write(&mut self, inputs: &[InputEntry], review: Review, now: Nanos, is_last: bool) {
        let Self { counts, first_gap, first_reset, throttles: [gap_log, reset_log, untracked_log] } = self;
        *counts += review.counts;
        *first_gap = first_gap.take().or(review.gaps.into_iter().next());
        *first_reset = first_reset.or(review.first_reset);

        let names = || inputs.iter().map(|entry| &*entry.input.name).collect::<Vec<_>>().join(", ");
        let is_due = |throttle: &Throttle<10>| throttle.allows_at(now) || is_last;
        if let Some(gap) = first_gap.take_if(|_| is_due(gap_log)) {
            let (gaps, missing) = (std::mem::take(&mut counts.gaps), std::mem::take(&mut counts.missing));
            tracing::warn!(
                target: LOG_TARGET, inputs = names(), sender = %gap.sender, first_missing = gap.first, gaps, missing,
                "sequence gap: {} did not arrive", describe(&gap)
            );
        }
        if let Some((sender, restarted_at)) = first_reset.take_if(|_| is_due(reset_log)) {
            let resets = std::mem::take(&mut counts.resets);
            if inputs.iter().any(|entry| entry.input.id_options.reset == Some(false)) {
                tracing::warn!(
                    target: LOG_TARGET, inputs = names(), %sender, restarted_at, resets,
                    "sequence reset: messages that reuse a number within dedup.window_ms are dropped as duplicates, \
                     because of `reset: false` in the `id` setting"
                );
            } else {
                tracing::info!(
                    target: LOG_TARGET, inputs = names(), %sender, restarted_at, resets,
                    "sequence reset: a new session has started"
                );
            }
        }
        if counts.untracked > 0 && is_due(untracked_log) {
            let untracked = std::mem::take(&mut counts.untracked);
            tracing::warn!(
                target: LOG_TARGET, inputs = names(), untracked,
                "sequence tracking is incomplete: ids are not numbers, or there are too many senders, keys or gaps. \
                 Set `sequence` in the `id` setting, for digits to `decimal`. Otherwise spread a feed over several topics"
            );
        }
    }
}
