//! The times for which summary rows or flows are missing, because open windows were lost, no engine was running, or
//! flows are waiting for a sampling rate.
//!
//! - **Threads**: the startup thread records a gap before any new event is stored. After that, only the thread of the
//!   [file](super::gap_file) replaces the list. Searches read it.

use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use eventstream_client::{Omission, SearchEnd};
use eventstream_core::runtime::clock::unix_now;
use eventstream_storage::log::{Query, View};
use eventstream_storage::replicated::newest_plain_record_ns;
use eventstream_storage::{TopicFilter, checked_line};
use serde::{Deserialize, Serialize};

use super::{Catalog, is_wanted, omission};
use crate::sources::Kind;
use crate::time;

/// Time from the close of a window until its rows are on disk.
const PUBLISH_NS: u64 = 1_000_000_000;
/// Number of gaps that are kept, and that one search names.
const KEPT_MAX: usize = 10_000;
const NAMED_MAX: usize = 10;

/// Returns the inputs whose flows are waiting for a sampling rate, each with the arrival of the oldest.
pub type WaitingFlows = Arc<dyn Fn() -> BTreeMap<String, u64> + Send + Sync>;

/// The cause of a gap.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Interruption {
    Crash,
    Restore,
    /// A graceful shutdown at this time, which was not followed by a start at once.
    Stop(u64),
    /// Another node was removed, or does not respond. The gap has no end while that node is a silent member.
    Unreachable,
    /// Flows are waiting for a sampling rate. The gap has no end, is not saved, and disappears when they are stored.
    Waiting,
}

impl Interruption {
    /// The longest stop that counts as a restart, and leaves no gap.
    pub const RESTART_MAX: Duration = Duration::from_secs(10);
}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct SummaryGap {
    /// A topic filter for the summary's rows, or for an input's flows.
    topic: String,
    #[serde(default)]
    is_flows: bool,
    times_ns: Range<u64>,
    cause: Interruption,
    /// The cluster node that was interrupted, if it is not this one.
    node: Option<u64>,
}

impl SummaryGap {
    fn is_open(&self) -> bool {
        self.times_ns.end == u64::MAX
    }

    pub(super) fn is_waiting(&self) -> bool {
        self.cause == Interruption::Waiting
    }

    fn subject(&self) -> &'static str {
        if self.is_flows { "flows" } else { "summary rows" }
    }

    fn describe(&self) -> String {
        let engine = self.node.map_or_else(|| "the engine".to_owned(), |node| format!("node {node}"));
        let cause = match self.cause {
            Interruption::Crash if self.is_flows => format!("{engine} crashed"),
            Interruption::Crash => format!("{engine} crashed; search the records for that time"),
            Interruption::Restore => "the log was restored from a backup".to_owned(),
            Interruption::Stop(_) => format!("{engine} was stopped"),
            Interruption::Unreachable => format!("{engine} did not respond or was removed"),
            Interruption::Waiting => format!(
                "{engine} holds flows for up to 15 minutes until their sampling rate arrives; try again later, or set \
                 `default_sampling_rate`"
            ),
        };
        let start = time::shown(self.times_ns.start);
        let end = if self.is_open() { "now".to_owned() } else { time::shown(self.times_ns.end) };
        format!("{} may be missing from {start} to {end}, because {cause}", self.subject())
    }
}

/// Returns the time of a stream's newest record, or else that of its creation.
fn last_write_ns(view: &Arc<View>) -> Option<u64> {
    let mut search = view.search(Query { newest_first: true, ..Query::default() });
    while search.record_count() == 0 && matches!(search.advance(), Ok(Some(_))) {}
    let newest_ns = search.records().map(|record| record.time_ns).max();
    // A replicated stream is empty before its upgrade from 0.6.0.
    let logged_ns = || view.copy().and_then(|_| newest_plain_record_ns(view));
    newest_ns.or_else(logged_ns).or_else(|| Some(view.segments().first()?.header.created_ns))
}

/// Adds a gap, or extends one that it overlaps. Inputs can share a topic, and an engine can crash repeatedly.
fn insert(gaps: &mut Vec<SummaryGap>, new: SummaryGap) {
    let Range { start, end } = new.times_ns;
    let is_same = |gap: &&mut SummaryGap| {
        (&gap.topic, gap.is_flows, gap.node, gap.cause) == (&new.topic, new.is_flows, new.node, new.cause)
            && gap.times_ns.start.max(start) <= gap.times_ns.end.min(end)
    };
    match gaps.iter_mut().rfind(is_same) {
        Some(SummaryGap { times_ns, .. }) => *times_ns = times_ns.start.min(start)..times_ns.end.max(end),
        None => gaps.push(new),
    }
}

impl Catalog {
    /// Reads the gaps of a data directory. The inventory reports a file that is missing or corrupt.
    pub fn with_gaps(mut self, directory: &Path) -> Self {
        self.gaps = Arc::new(ArcSwap::from_pointee(super::gap_file::FILE.load(directory).unwrap_or_default()));
        self
    }

    /// Notes that the directory's engine `has_crashed` and has not started again, or has flows that wait for a rate.
    pub fn with_unrecorded_gap(self, has_crashed: bool, waiting_since_ns: Option<u64>) -> Self {
        let crashed_ns = has_crashed.then(|| self.last_write_ns()).flatten();
        let cause = if has_crashed { Interruption::Crash } else { Interruption::Waiting };
        Self { unrecorded: crashed_ns.into_iter().chain(waiting_since_ns).min().map(|ns| (ns, cause)), ..self }
    }

    /// Returns the omission of such a gap for a search until `until_ns`, whose events are stored up to `delay_ns` late.
    pub(crate) fn unrecorded_gap(&self, until_ns: u64, delay_ns: u64) -> Option<Omission> {
        let (since_ns, cause) = self.unrecorded?;
        let times_ns = since_ns.saturating_sub(delay_ns + PUBLISH_NS)..u64::MAX;
        let gap = SummaryGap { topic: String::new(), is_flows: delay_ns == 0, times_ns, cause, node: None };
        (gap.times_ns.start < until_ns).then(|| omission("gap", gap.describe()))
    }

    /// Returns a gap without an end for each summary, from its oldest window that was open when it `stopped_ns`, and
    /// one for each input's flows. That function gets the input and the topic, and returns `None` if there is no gap.
    fn open_gaps(
        &self,
        cause: Interruption,
        stopped_ns: impl Fn(&str, &str) -> Option<u64>,
    ) -> impl Iterator<Item = SummaryGap> {
        let topics = self.sources.iter().flat_map(|source| {
            let summaries = source.summaries.iter().map(|it| (&it.topic, Some(it)));
            let flows = source.topic.iter().filter(|_| source.kind == Kind::Flow).map(|topic| (topic, None));
            summaries.chain(flows).map(|(topic, summary)| (&source.input, topic, summary))
        });
        topics.filter_map(move |(input, topic, summary)| {
            let (spread_ms, every_ms) = summary.map_or((0, 1), |it| (it.spread_ms, it.every_ms));
            let open_ns = stopped_ns(input, topic)?.saturating_sub(spread_ms * 1_000_000);
            let times_ns = open_ns - open_ns % (every_ms * 1_000_000)..u64::MAX;
            Some(SummaryGap { topic: topic.clone(), is_flows: summary.is_none(), times_ns, cause, node: None })
        })
    }

    /// Returns the gaps that this node's waiting flows leave.
    fn waiting_gaps(&self) -> Vec<SummaryGap> {
        let waiting = self.waiting_flows.as_ref().map(|waiting| waiting()).unwrap_or_default();
        self.open_gaps(Interruption::Waiting, |input, _| waiting.get(input).copied()).collect()
    }

    /// Returns the time of this engine's last write before a crash.
    pub(crate) fn last_write_ns(&self) -> Option<u64> {
        self.streams.iter().filter_map(|stream| last_write_ns(&stream.view)).max()
    }

    /// Records the gaps from this engine's last write until now, or from the start of an input's lost wait.
    pub(crate) fn add_gaps(&self, cause: Interruption, lost_waits: &BTreeMap<String, u64>) {
        let (now_ns, mut gaps) = (unix_now(), self.gaps.load().to_vec());
        let written_ns = LazyCell::new(|| Vec::from_iter(self.streams.iter().map(|it| last_write_ns(&it.view))));
        let stopped_ns = |topic: &str| {
            if let Interruption::Stop(time_ns) = cause {
                return time_ns;
            }
            let topics = Vec::from_iter(TopicFilter::parse(topic).ok());
            let own = written_ns.iter().enumerate().filter(|(index, _)| self.stores(*index, &topics));
            let own_ns = own.filter_map(|(_, time_ns)| *time_ns).max().unwrap_or(now_ns);
            // The log's very last records may be only some of a window's rows.
            own_ns.min(written_ns.iter().flatten().max().unwrap_or(&now_ns).saturating_sub(PUBLISH_NS))
        };
        let waited_ns = |input: &str| lost_waits.get(input).map_or(now_ns, |since_ns| now_ns.min(*since_ns));
        for new in self.open_gaps(cause, |input, topic| Some(stopped_ns(topic).min(waited_ns(input)))) {
            insert(&mut gaps, SummaryGap { times_ns: new.times_ns.start..now_ns, ..new });
        }
        self.set_gaps(gaps);
    }

    fn set_gaps(&self, mut gaps: Vec<SummaryGap>) {
        gaps.sort_by_key(|gap| (gap.times_ns.end, gap.node));
        gaps.drain(..gaps.len().saturating_sub(KEPT_MAX));
        self.gaps.store(Arc::new(gaps));
    }

    fn is_replicated(&self, gap: &SummaryGap) -> bool {
        self.streams.iter().any(|stream| stream.is_current.is_some() && is_wanted(&gap.topic, &stream.topics))
    }

    pub(super) fn can_have_replicated_gaps(&self) -> bool {
        self.open_gaps(Interruption::Unreachable, |_, _| Some(0)).any(|gap| self.is_replicated(&gap))
    }

    /// Encodes the replicated stream's gaps of this node, and of the former or silent members, which cannot be asked.
    pub(super) fn replicated_gaps(&self, is_former: impl Fn(u64) -> bool) -> Vec<u8> {
        let gaps = self.gaps.load();
        let waiting = self.waiting_gaps();
        let offered = gaps
            .iter()
            .chain(&waiting)
            .filter(|gap| (gap.node.is_none_or(&is_former) || gap.is_open()) && self.is_replicated(gap));
        checked_line::encode(&Vec::from_iter(offered)).into()
    }

    /// Adopts the gaps in the other members' `notes`, and assumes one for each node that has been `down` since a time.
    pub(crate) fn merge_gaps(&self, notes: &[(u64, Option<Vec<u8>>)], down: &[(u64, u64)]) {
        let (now_ns, mut gaps) = (unix_now(), self.gaps.load().to_vec());
        for &(node, since_ns) in down {
            let had_gap = gaps.iter().any(|gap| gap.node == Some(node) && gap.is_open() && !gap.is_waiting());
            // The flows that were waiting on that node may never be stored.
            for gap in gaps.iter_mut().filter(|gap| gap.node == Some(node) && gap.is_waiting()) {
                gap.cause = Interruption::Unreachable;
            }
            if !had_gap {
                let open = self.open_gaps(Interruption::Unreachable, |_, _| Some(since_ns - PUBLISH_NS));
                gaps.extend(
                    open.filter(|gap| self.is_replicated(gap)).map(|gap| SummaryGap { node: Some(node), ..gap }),
                );
            }
        }
        let is_silent = |gap: &SummaryGap| gap.node.is_some_and(|node| notes.contains(&(node, None)));
        for (node, note) in notes {
            let Some(reported) = note.as_deref().and_then(checked_line::decode::<Vec<SummaryGap>>) else { continue };
            gaps.retain(|gap| gap.node != Some(*node));
            for gap in reported {
                match gap.node {
                    None => gaps.push(SummaryGap { node: Some(*node), ..gap }),
                    Some(_) if gap.is_waiting() || gap.is_open() && !is_silent(&gap) => {}
                    Some(_) => insert(&mut gaps, gap),
                }
            }
        }
        for gap in gaps.iter_mut().filter(|gap| gap.is_open() && !gap.is_waiting() && !is_silent(gap)) {
            gap.times_ns.end = now_ns;
        }
        self.set_gaps(gaps);
    }

    /// Reports the gaps that a search touches, newest first. All but those of a stop make it incomplete.
    pub(crate) fn report_gaps(&self, topics: &[TopicFilter], times_ns: Range<u64>, uses: Uses, end: &mut SearchEnd) {
        let is_touched = |gap: &&SummaryGap| {
            gap.times_ns.start.max(times_ns.start) < gap.times_ns.end.min(times_ns.end)
                && if gap.is_flows { uses.traffic || gap.is_waiting() } else { uses.rows }
                && is_wanted(&gap.topic, topics)
        };
        let gaps = self.gaps.load();
        let waiting = self.waiting_gaps();
        let touched = gaps.iter().chain(&waiting).rev().filter(is_touched);
        let (stops, losses) = touched.partition(|gap| matches!(gap.cause, Interruption::Stop(_)));
        end.warnings.extend(describe_all(stops));
        end.incomplete.extend(describe_all(losses).into_iter().map(|message| omission("gap", message)));
    }
}

/// The kinds of events whose gaps matter to a search.
#[derive(Clone, Copy)]
pub(crate) struct Uses {
    /// Whether it adds up the counters of flows.
    pub(crate) traffic: bool,
    pub(crate) rows: bool,
}

fn describe_all(gaps: Vec<&SummaryGap>) -> Vec<String> {
    let mut messages = Vec::from_iter(gaps.iter().map(|gap| gap.describe()));
    messages.dedup();
    if let count @ 1.. = messages.len().saturating_sub(NAMED_MAX) {
        let missing = gaps.iter().find(|gap| !gap.is_flows).unwrap_or(&gaps[0]).subject();
        messages.truncate(NAMED_MAX);
        messages.push(format!("{missing} may be missing at {count} earlier times; narrow the range to list them"));
    }
    messages
}
