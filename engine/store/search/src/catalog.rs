//! The streams to search, and the events that are known not to be in them.

mod gap_file;
mod gaps;
mod source_file;

use std::sync::Arc;

use arc_swap::ArcSwap;
use eventstream_client::Omission;
use eventstream_config::Config;
use eventstream_core::runtime::clock::unix_now;
use eventstream_decode::Keep;
use eventstream_record::FlowInputs;
use eventstream_storage::log::{Item, Start, View};
use eventstream_storage::{TopicFilter, is_logged};
use eventstream_text::yaml::shown;

pub use self::gap_file::GapExchange;
pub(super) use self::gap_file::GapFile;
use self::gaps::SummaryGap;
pub(super) use self::gaps::Uses;
pub use self::gaps::{Interruption, WaitingFlows};
use super::sources::{Source, filter_of, sources};

/// Returns the time until which an earlier configuration stored matching topics in the named stream, if any did.
pub type StoredUntil = Arc<dyn Fn(&str, &TopicFilter) -> Option<u64> + Send + Sync>;

/// One stream of the log.
#[derive(Clone)]
pub struct Stream {
    pub view: Arc<View>,
    /// The topics that are stored in this stream. Empty for the default stream, and if they are unknown.
    pub topics: Vec<TopicFilter>,
    /// For the replicated stream of a running engine, returns whether this node is up to date.
    pub is_current: Option<Arc<dyn Fn() -> bool + Send + Sync>>,
    /// Offset from which records are not known to be committed. Only the directory of a cluster node has such records.
    pub committed_offset: u64,
    /// Whether records after the end of the view are corrupt or missing.
    pub has_lost_tail: bool,
}

impl Stream {
    pub fn new(view: Arc<View>) -> Self {
        Self { view, topics: Vec::new(), is_current: None, committed_offset: u64::MAX, has_lost_tail: false }
    }
}

/// The streams to search, and the topics that are not stored.
#[derive(Clone, Default)]
pub struct Catalog {
    /// The configured streams in the order in which their topics are tried, followed by former streams.
    pub(super) streams: Vec<Stream>,
    unstored: Vec<(TopicFilter, &'static str)>,
    /// Whether other nodes store events of their own in streams that are not replicated.
    has_other_nodes: bool,
    pub(super) stored_until: Option<StoredUntil>,
    pub(super) sources: Vec<Source>,
    /// Describes a loss that the streams themselves do not show.
    loss: Option<String>,
    /// The start and the cause of a gap that no engine has recorded in the directory.
    unrecorded: Option<(u64, Interruption)>,
    /// Shared with the catalogs of earlier configurations.
    pub(super) gaps: Arc<ArcSwap<Vec<SummaryGap>>>,
    pub(super) waiting_flows: Option<WaitingFlows>,
}

pub(super) fn omission(reason: &str, message: String) -> Omission {
    Omission { reason: reason.to_owned(), message }
}

fn overlaps(filter: &TopicFilter, others: &[TopicFilter]) -> bool {
    others.iter().any(|other| filter.intersection(other).is_some())
}

/// Like [`overlaps`], for the text of a filter.
fn is_wanted(filter: &str, topics: &[TopicFilter]) -> bool {
    TopicFilter::parse(filter).is_ok_and(|filter| overlaps(&filter, topics))
}

impl Catalog {
    /// Returns the stream with this name.
    pub fn view(&self, name: &str) -> Option<&Arc<View>> {
        self.streams.iter().map(|stream| &stream.view).find(|view| view.stream == name)
    }

    /// Creates a catalog of streams whose configuration is unknown.
    pub fn of_views(views: Vec<Arc<View>>) -> Self {
        Self::of_streams(views.into_iter().map(Stream::new).collect())
    }

    pub fn of_streams(streams: Vec<Stream>) -> Self {
        Self { streams, ..Self::default() }
    }

    /// Applies the topics and inputs of a configuration.
    pub(crate) fn with_config(self, config: &Config) -> Self {
        let has_other_nodes = config.cluster.is_on() && config.cluster.nodes.len() > 1;
        Self { has_other_nodes, unstored: unstored_topics(config), sources: sources(config), ..self }
    }

    pub fn with_loss(self, loss: Option<String>) -> Self {
        Self { loss, ..self }
    }

    /// Returns whether the configuration stores any of `topics` in the stream with this index. Former streams count
    /// like the default stream.
    fn stores(&self, index: usize, topics: &[TopicFilter]) -> bool {
        let earlier = || self.streams[..index].iter().flat_map(|stream| &stream.topics);
        let own = &self.streams[index].topics;
        let mut remaining = topics.iter().filter(|filter| !earlier().any(|earlier| earlier.covers(filter)));
        remaining.any(|filter| own.is_empty() || overlaps(filter, own))
    }

    /// Returns the time until which the stream with this index has stored any of `topics`, or `None` if it never has.
    fn stored_until_ns(&self, index: usize, topics: &[TopicFilter]) -> Option<u64> {
        if self.stores(index, topics) {
            return Some(u64::MAX);
        }
        let stored_until = self.stored_until.as_ref()?;
        topics.iter().filter_map(|filter| stored_until(&self.streams[index].view.stream, filter)).max()
    }

    fn stores_all(&self, topics: &TopicFilter) -> bool {
        self.unstored.iter().all(|(unstored, _)| unstored.intersection(topics).is_none())
    }

    /// Returns whether `topics` have rows of summaries, and also all the flows that those add up.
    pub(super) fn has_flows_of_rows(&self, topics: &[TopicFilter]) -> bool {
        let has_flows = |source: &Source| {
            let own = source.flow_topics().filter(|own| self.stores_all(own));
            own.is_some_and(|own| topics.iter().any(|wanted| wanted.covers(&own)))
        };
        let has_rows = |source: &&Source| source.summaries.iter().any(|summary| is_wanted(&summary.topic, topics));
        let mut with_rows = self.sources.iter().filter(has_rows);
        with_rows.clone().next().is_some() && with_rows.all(has_flows)
    }

    /// Returns the time after a range in which to look for the rows of late flows. It is an hour if `topics` also have
    /// records, because a day of those takes too long to read.
    pub(super) fn backlog_ns(&self, topics: &[TopicFilter]) -> i64 {
        let mut summaries = self.sources.iter().flat_map(|source| &source.summaries);
        if !summaries.any(|summary| summary.has_late_rows && is_wanted(&summary.topic, topics)) {
            return 0;
        }
        let has_records = self.sources.iter().flat_map(|source| &source.topic).any(|own| is_wanted(own, topics));
        let hours = if has_records { 1 } else { 24 };
        hours * 3600 * eventstream_record::time::SECOND_NS
    }

    /// Returns the longest time from the start of a window until a configured summary publishes it on `topics`.
    pub(super) fn row_delay_ns(&self, topics: &[TopicFilter]) -> Option<i64> {
        let summaries = self.sources.iter().flat_map(|source| &source.summaries);
        let wanted = summaries.filter(|summary| is_wanted(&summary.topic, topics));
        wanted.map(|summary| (summary.every_ms + summary.spread_ms) as i64 * 1_000_000).max()
    }

    /// Returns whether `topics` select all routers of an input that does not know the edge of the network.
    pub(super) fn lacks_edge(&self, topics: &[TopicFilter]) -> bool {
        let sources = self.sources.iter().filter(|source| source.lacks_edge);
        let mut own = sources.flat_map(|source| source.summaries.iter().map(|it| &it.topic).chain(&source.topic));
        own.any(|topic| TopicFilter::parse(topic).is_ok_and(|own| topics.iter().any(|wanted| wanted.covers(&own))))
    }

    /// Describes the inputs whose flows `topics` select.
    pub(super) fn flow_inputs(&self, topics: &[TopicFilter]) -> FlowInputs {
        let has_wanted_flows = |source: &&Source| source.flow_topics().is_some_and(|own| overlaps(&own, topics));
        let sources = Vec::from_iter(self.sources.iter().filter(has_wanted_flows));
        if sources.is_empty() {
            return FlowInputs::default();
        }
        let mut topic_fields = Vec::new();
        let mut selected_fields = Vec::new();
        for (source, own) in sources.iter().filter_map(|source| Some((source, source.flow_topics()?))) {
            let parts = Vec::from_iter(topics.iter().filter_map(|wanted| wanted.intersection(&own)));
            for (level, field) in &source.topic_fields {
                let is_selected = parts.iter().all(|part| part.as_str().split('/').nth(*level) != Some("+"));
                selected_fields.extend(is_selected.then(|| field.clone()));
                topic_fields.push(field.clone());
            }
        }
        // The topics of an input without an edge stand for its routers.
        let is_inside = |source: &&Source| source.external.as_deref() == Some("none");
        topic_fields.extend(sources.iter().any(is_inside).then(|| "source".to_owned()));
        selected_fields.extend(sources.iter().all(is_inside).then(|| "source".to_owned()));
        FlowInputs {
            lookup_keys: Some(sources.iter().flat_map(|source| source.lookup_keys.clone()).collect()),
            one_sided: sources.iter().flat_map(|source| source.one_sided.clone()).collect(),
            topic_fields: Some(topic_fields),
            selected_fields,
        }
    }

    /// Returns the omissions for `topics` that apply regardless of the time range.
    pub(super) fn omissions(&self, topics: &[TopicFilter]) -> Vec<Omission> {
        let mut omissions = Vec::new();
        let mut unstored = self.unstored.iter().filter(|(filter, _)| overlaps(filter, topics));
        if let Some((filter, cause)) = unstored.next() {
            let others = if unstored.next().is_some() { "; other topics are missing too" } else { "" };
            let message = format!("the events of `{}` are not stored, because {cause}{others}", shown(filter.as_str()));
            omissions.push(omission("not_stored", message));
        }
        let is_behind = |(index, stream): (usize, &Stream)| {
            stream.is_current.as_ref().is_some_and(|is_current| !is_current()) && self.stores(index, topics)
        };
        if self.streams.iter().enumerate().any(is_behind) {
            let message = "this node has no leader or is catching up, so it may lack the newest replicated events; try \
                           another node";
            omissions.push(omission("node_behind", message.to_owned()));
        }
        let replicated = || self.streams.iter().filter(|stream| stream.is_current.is_some()).flat_map(|it| &it.topics);
        let is_local = |filter: &&TopicFilter| {
            !replicated().chain(self.unstored.iter().map(|(unstored, _)| unstored)).any(|other| other.covers(filter))
        };
        if let Some(filter) = topics.iter().filter(|_| self.has_other_nodes).find(is_local) {
            let message = format!(
                "`{}` matches topics that are not replicated, and this node has only its own events of those; search \
                 each node",
                shown(filter.as_str())
            );
            omissions.push(omission("other_nodes", message));
        }
        for Stream { view, .. } in self.streams.iter().filter(|stream| stream.has_lost_tail) {
            let (stream, end) = (&view.stream, view.end_offset());
            let message = format!("the last records of stream {stream}, from offset {end}, are corrupt or missing");
            omissions.push(omission("corruption", message));
        }
        for Stream { view, .. } in &self.streams {
            let describe = |overlap| omission("corruption", format!("in stream {}, {overlap}", view.stream));
            omissions.extend(view.overlaps().first().map(describe));
        }
        omissions.extend(self.loss.clone().map(|message| omission("corruption", message)));
        omissions
    }

    /// Returns the streams from which retention may have deleted events of `topics` since `since_ns`, each with the
    /// time from which it is complete.
    pub(super) fn expired(&self, topics: &[TopicFilter], since_ns: u64) -> Vec<(&str, u64)> {
        let expired = self.streams.iter().enumerate().filter_map(|(index, Stream { view, .. })| {
            let created_ns = view.segments().first()?.header.created_ns;
            // If the clock was set back, deleted events can be newer than the oldest segment. A future time is ignored,
            // because it would make every search incomplete until then.
            let known_ns = view.last_deleted_ns().filter(|time_ns| *time_ns < unix_now());
            let latest_ns =
                known_ns.map_or(created_ns, |time_ns| time_ns + 1).min(self.stored_until_ns(index, topics)?);
            if view.start_offset().unwrap_or_else(|| view.earliest().offset) == 0 || latest_ns <= since_ns {
                return None;
            }
            if let Some(deleted_ns) = view.last_deleted_ns() {
                return Some((view.stream.as_str(), latest_ns.min(deleted_ns.saturating_add(1))));
            }
            // Imported records can be older than their segment.
            let mut reader = view.reader(Start::Earliest, None).ok()?;
            let first_ns = if let Ok(Some(Item::Record(first))) = reader.read() { first.time_ns } else { u64::MAX };
            Some((view.stream.as_str(), latest_ns.min(first_ns)))
        });
        expired.collect()
    }
}

/// Returns filters for the topics that the configuration keeps out of the log, each with the cause.
fn unstored_topics(config: &Config) -> Vec<(TopicFilter, &'static str)> {
    let has_exception = |index: usize, filter: TopicFilter| {
        config.topics[..index].iter().any(|earlier| is_logged(earlier.class) && earlier.overlaps(&filter))
    };
    let realtime = config.topics.iter().enumerate().filter(|(index, topic)| {
        !is_logged(topic.class) && !topic.filter().is_some_and(|filter| has_exception(*index, filter))
    });
    let realtime = realtime.filter_map(|(_, topic)| TopicFilter::parse(&topic.name).ok());
    let local =
        realtime.filter(|filter| !config.cluster.topics.iter().flatten().any(|replicated| replicated.covers(filter)));
    let mut unstored = Vec::from_iter(local.map(|filter| (filter, "their class is realtime")));
    for input in &config.inputs {
        // `{input}` is the default topic with `keep: none`, so the operator does not expect events on it.
        if input.decoding.as_ref().is_some_and(|decoding| decoding.keep == Keep::None)
            && input.topic.as_str() != "{input}"
            && let Ok(filter) = TopicFilter::parse(&filter_of(input, input.topic.as_str()))
        {
            unstored.push((filter, "their input has `keep: none`"));
        }
    }
    unstored
}
