//! Reads the event log for subscribers. Those that are caught up share one *tail* reader per stream, and each of the
//! others has its own cursor.
//!
//! New records are read back from the page cache instead of being passed in memory. A subscription that falls behind,
//! starts in the past or resumes after a crash therefore reads records in the same way as any other. There is no
//! switchover at which a record could be missed or duplicated.
//!
//! - **Thread**: the delivery agent's runner, which blocks only on a read that misses the page cache.
//! - **Invariant**: a cursor joins the tail only at the offset that the tail reads next.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, OnceLock};

use eventstream_core::frame::LENGTH_BYTES;
use eventstream_core::runtime::clock::Nanos;
use eventstream_storage::format::RecordView;
use eventstream_storage::log::{Gap, Item, Position, Reader, Start, View};
use eventstream_storage::{DEFAULT_STREAM, StorageError, TopicFilter, is_logged};

use super::fan_out::{FanOuts, Kind, Rendered};
use super::filter::MeteredFilter;
use super::frames::{self, Origin};
use super::reader_budget::Lease;
use super::routing::{MovedTopics, Routing, SavedFilter, Selection, StreamTag};

/// Maximum number of records read from a stream's tail at a time.
const TAIL_RECORDS: usize = 4_096;
/// Maximum number of records that a cursor scans per cycle, whether or not they match.
const CURSOR_RECORDS: usize = 4_096;
/// Minimum interval between the position notices of one subscription.
const POSITION_INTERVAL_NS: Nanos = 1_000_000_000;

/// One stream of the log.
pub struct Stream {
    pub view: Arc<View>,
    /// The shared tail reader, while any subscription follows the tail.
    tail: Option<Reader>,
    /// The tail reader's offset at the time events were last sent to subscribers.
    sent_offset: u64,
    end_at_startup: u64,
    /// The filters for the topics that this stream stores. Empty for the default stream, which stores all other topics.
    topics: Vec<TopicFilter>,
    /// Whether the stream is no longer configured. It can still be read, but is not written to.
    is_former: bool,
    /// Whether the stream is replicated to the other nodes of the cluster.
    is_replicated: bool,
}

/// All streams that subscribers can read, in the same order as in the event log.
#[derive(Default)]
pub struct Streams(Vec<Stream>, OnceLock<Routing>);

pub(super) fn origin(record: &RecordView<'_>) -> Origin {
    Origin {
        class: record.class,
        epoch: record.epoch,
        offset: record.offset,
        received_ns: record.arrival_ns.unwrap_or(record.time_ns),
    }
}

pub(super) fn body<'r>(record: &RecordView<'r>) -> &'r [u8] {
    record.frame.get(LENGTH_BYTES..).unwrap_or_default()
}

/// Returns whether a record has one of `classes` and passes the `where` filter.
pub(super) fn is_wanted(record: &RecordView<'_>, classes: [bool; 3], filter: &mut Option<MeteredFilter>) -> bool {
    classes[record.class as usize]
        && filter.as_mut().is_none_or(|filter| filter.passes_logged(record.event().payload()))
}

fn is_selected(record: &RecordView<'_>, moved: Option<&MovedTopics>) -> bool {
    moved.is_none_or(|moved| {
        record.offset < moved.selects_from || moved.selection.contains(record.event().topic_bytes())
    })
}

impl Streams {
    pub fn new(views: impl IntoIterator<Item = Arc<View>>) -> Self {
        Self(views.into_iter().map(Stream::new).collect(), OnceLock::new())
    }

    /// Sets the topic filters of each stream, in stream order.
    pub fn with_topics(mut self, topics: impl IntoIterator<Item = Vec<TopicFilter>>) -> Self {
        self.0.iter_mut().zip(topics).for_each(|(stream, topics)| stream.topics = topics);
        self
    }

    /// Adds the streams that are no longer configured.
    pub fn with_former(mut self, views: impl IntoIterator<Item = Arc<View>>) -> Self {
        self.0.extend(views.into_iter().map(|view| Stream { is_former: true, ..Stream::new(view) }));
        self
    }

    /// Puts the replicated streams first: the named ones, the main one, and then the former ones, which have no topics.
    pub fn with_replicated(mut self, replicated: Vec<(Arc<View>, Option<Vec<TopicFilter>>)>) -> Self {
        let stream = |(view, topics): (_, Option<_>)| {
            let (is_former, topics) = (topics.is_none(), topics.unwrap_or_default());
            Stream { is_replicated: true, is_former, topics, ..Stream::new(view) }
        };
        self.0.splice(..0, replicated.into_iter().map(stream));
        self
    }

    /// Returns the name of `cluster.stream`.
    pub(crate) fn main_replicated(&self) -> &str {
        self.0.iter().rfind(|stream| stream.is_replicated && !stream.is_former).map_or("", |stream| &stream.view.stream)
    }

    /// Returns the name under which the cluster's log knows a replicated stream.
    pub(crate) fn key_in_cluster<'s>(&self, stream: &'s str) -> &'s str {
        if stream == self.main_replicated() { eventstream_replica::format::MAIN_STREAM } else { stream }
    }

    /// Returns the streams for searches. `is_serving` returns whether this node's replicated stream is up to date.
    pub fn for_search(&self, is_serving: &Arc<dyn Fn() -> bool + Send + Sync>) -> Vec<eventstream_search::Stream> {
        let stream = |stream: &Stream| eventstream_search::Stream {
            topics: stream.topics.clone(),
            is_current: stream.is_replicated.then(|| is_serving.clone()),
            ..eventstream_search::Stream::new(stream.view.clone())
        };
        self.0.iter().map(stream).collect()
    }

    pub fn is_replicated(&self, name: &str) -> bool {
        self.replicated_names().any(|replicated| replicated == name)
    }

    /// Returns whether a topic is stored in a replicated stream.
    pub(crate) fn replicates(&self, topic: &[u8]) -> bool {
        self.0.iter().any(|stream| stream.is_replicated && stream.topics.iter().any(|filter| filter.matches(topic)))
    }

    /// Returns the stream that stores the topics matching `filter`. Returns `default` if those topics are spread over
    /// several streams.
    pub(crate) fn main_stream(&self, filter: &TopicFilter) -> &str {
        match self.of_filter(filter)[..] {
            [only] => only,
            _ => DEFAULT_STREAM,
        }
    }

    /// Returns the names of the streams that may store topics matching `filter`. A topic is stored in the first stream
    /// with a matching filter.
    pub(crate) fn of_filter(&self, filter: &TopicFilter) -> Vec<&str> {
        self.routing().streams_of(filter, &Selection::default())
    }

    pub(super) fn routing(&self) -> &Routing {
        let route = |one: &Stream| (one.view.stream.clone(), one.topics.iter().cloned().map(SavedFilter).collect());
        self.1.get_or_init(|| Routing(self.0.iter().filter(|stream| !stream.is_former).map(route).collect()))
    }

    pub(super) fn named(&self, name: &str) -> Option<&Arc<View>> {
        self.view(self.find(name)?)
    }

    pub(super) fn replicated_names(&self) -> impl Iterator<Item = &str> {
        self.0.iter().take_while(|stream| stream.is_replicated).map(|stream| &*stream.view.stream)
    }

    /// Returns the offset of the first record that this run writes to a local stream.
    pub(super) fn end_at_startup(&self, name: &str) -> u64 {
        self.find(name).map_or(0, |index| self.0[index].end_at_startup)
    }

    /// Returns whether there are no streams, which means that the engine has no event log.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn find(&self, name: &str) -> Option<usize> {
        self.0.iter().position(|stream| stream.view.stream == name)
    }

    pub fn view(&self, index: usize) -> Option<&Arc<View>> {
        self.0.get(index).map(|stream| &stream.view)
    }

    pub fn views(&self) -> impl Iterator<Item = &Arc<View>> {
        self.0.iter().map(|stream| &stream.view)
    }

    /// Opens a tail reader at the end of each stream that does not have one.
    pub fn follow(&mut self) {
        for stream in &mut self.0 {
            if stream.tail.is_none() {
                stream.tail = stream.view.reader(Start::Latest, None).ok();
                stream.mark();
            }
        }
    }

    /// Like [`follow`](Self::follow), but continues from a cursor that has caught up.
    pub(crate) fn follow_from(&mut self, cursor: Cursor) {
        for (stream, reader) in self.0.iter_mut().zip(cursor.readers) {
            if stream.tail.is_none() {
                stream.tail = reader.map(Reader::without_filter);
                stream.mark();
            }
        }
    }

    /// Closes the tail readers, once no subscription follows the tail.
    pub fn leave(&mut self) {
        self.0.iter_mut().for_each(|stream| stream.tail = None);
    }

    /// Marks all records read from the tails so far as sent.
    pub fn mark(&mut self) {
        self.0.iter_mut().for_each(Stream::mark);
    }

    /// Reads new records from a stream's tail and encodes them for the fan-outs. Returns `(records, stopped_early)`.
    /// Reading stops early if a fan-out's buffer is full and should be sent.
    pub(crate) fn read_tail(
        &mut self,
        index: usize,
        fan_outs: &mut FanOuts,
        mut missing: impl FnMut(&Arc<View>, Gap),
    ) -> Result<(usize, bool), StorageError> {
        let Some(Stream { view, tail: Some(reader), .. }) = self.0.get_mut(index) else { return Ok((0, false)) };
        let end = view.end_offset();
        for count in 0..TAIL_RECORDS {
            match reader.read_before(end)? {
                Some(Item::Record(record)) if is_logged(record.class) => {
                    if fan_outs.render_logged(
                        record.event().topic_bytes(),
                        index as u16,
                        &origin(&record),
                        body(&record),
                    ) {
                        return Ok((count + 1, true));
                    }
                }
                Some(Item::Record(_)) => {}
                Some(Item::Gap(gap)) => missing(view, gap),
                None => return Ok((count, false)),
            }
        }
        Ok((TAIL_RECORDS, true))
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns a cursor that continues in every stream after the last record that was sent to subscribers at the tail.
    pub(crate) fn cursor_at_sent(&self, kind: &Kind) -> Cursor {
        let reader = |stream: &Stream| {
            let position = stream.view.position(stream.sent_offset);
            let start = if stream.tail.is_some() { Start::At(position) } else { Start::Latest };
            stream.view.reader(start, Some(kind.filter.clone())).ok()
        };
        Cursor::new(kind, self.0.iter().map(reader).collect(), None)
    }
}

impl Stream {
    fn new(view: Arc<View>) -> Self {
        let end_at_startup = view.end_offset();
        Self {
            view,
            tail: None,
            sent_offset: 0,
            end_at_startup,
            topics: Vec::new(),
            is_former: false,
            is_replicated: false,
        }
    }

    /// Returns the offset before which a cursor may read.
    fn limit(&self, barrier: Option<&BTreeMap<String, u64>>) -> u64 {
        let end = self.tail.as_ref().map_or_else(|| self.view.end_offset(), Reader::offset);
        barrier.map_or(end, |ends| end.min(ends.get(&self.view.stream).copied().unwrap_or(0)))
    }

    fn mark(&mut self) {
        if let Some(reader) = &self.tail {
            self.sent_offset = reader.offset();
        }
    }
}

/// Returns the position of the last record that matches `filter` and `classes`. Searches the segments from newest to
/// oldest, scanning each from its start.
pub(crate) fn last_match(
    view: &Arc<View>,
    filter: &TopicFilter,
    classes: [bool; 3],
) -> Result<Option<Position>, StorageError> {
    let mut until = view.end_offset();
    for segment in view.segments().iter().rev() {
        let base = segment.base_offset();
        let position = Position { epoch: segment.header.epoch, offset: base };
        let Ok(mut reader) = view.reader(Start::At(position), Some(filter.clone())) else { continue };
        let mut last = None;
        while reader.offset() < until {
            match reader.read()? {
                Some(Item::Record(record)) if record.offset >= until => break,
                Some(Item::Record(record)) if classes[record.class as usize] => {
                    last = Some(Position { epoch: record.epoch, offset: record.offset });
                }
                Some(_) => {}
                None => break,
            }
        }
        if last.is_some() {
            return Ok(last);
        }
        until = base;
    }
    Ok(None)
}

/// The read position of a subscription that does not follow the shared tail.
pub struct Cursor {
    classes: [bool; 3],
    /// One reader per stream, or `None` for a stream that the subscription does not read.
    pub(super) readers: Vec<Option<Reader>>,
    pub(super) lease: Lease,
    only: Option<usize>,
    tags_streams: bool,
    /// Set if the cursor reads ahead of a name that has followed its topics.
    pub(super) moved: Option<MovedTopics>,
    /// The end of each stream at the moves that the cursor has not passed, oldest first.
    pub(super) barriers: VecDeque<BTreeMap<String, u64>>,
    /// The `where` filter. A cursor with a filter never joins the tail, so that it can pause without delaying others.
    pub filter: Option<MeteredFilter>,
    /// The offset in each stream that was last sent in a position notice.
    reported: Vec<u64>,
    report_at: Nanos,
}

/// The result of advancing a cursor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Got {
    /// The cursor has more to read, now or later, and must be stepped again.
    On,
    /// The cursor has reached the tail, and may join it.
    CaughtUp,
}

impl Cursor {
    /// Creates a cursor. `readers` has an entry for each stream. `only` is the index of the stream that the
    /// subscription is limited to, if any.
    pub fn new(kind: &Kind, readers: Vec<Option<Reader>>, only: Option<usize>) -> Self {
        let reported = readers.iter().map(|reader| reader.as_ref().map_or(0, Reader::offset)).collect();
        Self {
            classes: kind.classes,
            readers,
            lease: Lease::default(),
            only,
            tags_streams: kind.tags_streams,
            filter: None,
            moved: None,
            barriers: VecDeque::new(),
            reported,
            report_at: 0,
        }
    }

    /// Reads up to the tails' offsets, and appends the matching records to `out`. Returns the cursor's state and the
    /// number of records scanned.
    pub fn step(
        &mut self,
        sub: u32,
        streams: &Streams,
        room: usize,
        out: &mut Rendered,
    ) -> Result<(Got, usize), StorageError> {
        while self.barriers.front().is_some_and(|barrier| !self.is_before(Some(barrier), streams)) {
            self.barriers.pop_front();
        }
        let (mut count, mut is_behind) = (0, !self.barriers.is_empty());
        let followed = self.moved.as_ref().map_or(StreamTag(0), |moved| moved.tag);
        for (index, (reader, stream)) in (0..).zip(self.readers.iter_mut().zip(&streams.0)) {
            let Some(reader) = reader else { continue };
            let end = stream.limit(self.barriers.front());
            let mut left = CURSOR_RECORDS;
            while reader.offset() < end && left > 0 && out.bytes.len() < room {
                if !self.filter.as_mut().is_none_or(MeteredFilter::may_read) {
                    break;
                }
                let before = reader.offset();
                match reader.read_before(end)? {
                    Some(Item::Record(record)) if !is_selected(&record, self.moved.as_ref()) => {}
                    Some(Item::Record(record)) if is_wanted(&record, self.classes, &mut self.filter) => {
                        let tag = self.tags_streams.then_some(index);
                        let origin = followed.apply(origin(&record));
                        frames::tagged_event(&mut out.bytes, sub, tag, &origin, body(&record));
                        out.frames += 1;
                    }
                    Some(Item::Record(_)) => {}
                    // Send the gap notice in order with the events, because a client resumes after the last item that
                    // it received.
                    Some(Item::Gap(gap)) => {
                        frames::gap(&mut out.bytes, sub, &stream.view.stream, stream.view.last_epoch(), gap)
                    }
                    None => break,
                }
                let passed = (reader.offset() - before) as usize;
                left = left.saturating_sub(passed.max(1));
                count += passed;
            }
            is_behind |= reader.offset() < end;
        }
        // A cursor that is limited to one stream never joins the tail, which covers all streams.
        let is_done = !is_behind && self.only.is_none() && self.filter.is_none();
        Ok((if is_done { Got::CaughtUp } else { Got::On }, count))
    }

    /// Appends position notices for a client that resumes by position, because a filter may deliver nothing for a long
    /// time.
    pub(crate) fn report_positions(&mut self, sub: u32, streams: &Streams, now: Nanos, out: &mut Vec<u8>) {
        if self.filter.is_none() || !self.tags_streams || now < self.report_at {
            return;
        }
        self.report_at = now + POSITION_INTERVAL_NS;
        for ((reader, reported), Stream { view, .. }) in self.readers.iter().zip(&mut self.reported).zip(&streams.0) {
            if let Some(offset) = reader.as_ref().map(Reader::offset).filter(|offset| offset > reported) {
                *reported = offset;
                frames::position(out, sub, &view.stream, view.position(offset));
            }
        }
    }

    /// Returns whether the cursor is ahead of any stream's tail reader. This can happen if that reader was opened while
    /// the cursor was catching up. The cursor must not join the tail until the tail reader reaches it, or the
    /// subscription would receive records twice.
    pub fn is_ahead(&self, streams: &Streams) -> bool {
        self.readers.iter().zip(&streams.0).any(|(reader, stream)| match (reader, &stream.tail) {
            (Some(reader), Some(tail)) => reader.offset() > tail.offset(),
            _ => false,
        })
    }

    /// Returns whether any records are available to read now.
    pub fn has_more(&self, streams: &Streams) -> bool {
        !self.filter.as_ref().is_some_and(MeteredFilter::is_paused) && self.is_before(None, streams)
    }

    fn is_before(&self, barrier: Option<&BTreeMap<String, u64>>, streams: &Streams) -> bool {
        let mut readers = self.readers.iter().zip(&streams.0);
        readers.any(|(reader, stream)| reader.as_ref().is_some_and(|reader| reader.offset() < stream.limit(barrier)))
    }
}

#[cfg(test)]
mod tests {
    use eventstream_core::frame::{Class, FrameHeader, Priority, encode};
    use eventstream_core::log_options::LogOptions;
    use eventstream_storage::disk::RealDisk;
    use eventstream_storage::format::Record;
    use eventstream_storage::log::EventLog;

    use super::*;

    fn append(log: &mut EventLog, count: u64) {
        for number in 0..count {
            let mut frame = Vec::new();
            encode(&mut frame, &FrameHeader::new(Priority::Medium), b"a", &number.to_be_bytes());
            log.append(&Record::event(number, Class::Transactional, &frame)).unwrap();
        }
        log.write(0).unwrap();
        log.sync(0).unwrap();
    }

    fn step(cursor: &mut Cursor, streams: &Streams) -> (Got, u32) {
        let mut rendered = Rendered::default();
        let (got, _) = cursor.step(1, streams, usize::MAX, &mut rendered).unwrap();
        (got, rendered.frames)
    }

    /// Two cursors catch up, and the log grows in between. The first cursor opens the tail reader, so the second cursor
    /// is ahead of the tail.
    #[test]
    fn a_cursor_ahead_of_the_tail_does_not_join_it_yet() {
        let scratch = tempfile::tempdir().unwrap();
        let directory = scratch.path().join("log");
        let (mut log, _) = EventLog::open(Arc::new(RealDisk), &directory, LogOptions::new("default")).unwrap();
        append(&mut log, 3);
        let mut streams = Streams::new([log.view()]);
        let filter = TopicFilter::parse("#").unwrap();
        let kind = Kind { sub: 1, filter, payload_filter: None, classes: [true; 3], tags_streams: false };
        let cursor = || Cursor::new(&kind, vec![log.view().reader(Start::Earliest, None).ok()], None);
        let (mut first, mut second) = (cursor(), cursor());
        assert_eq!(step(&mut first, &streams), (Got::CaughtUp, 3));
        append(&mut log, 2);
        assert_eq!(step(&mut second, &streams), (Got::CaughtUp, 5));
        assert!(!first.is_ahead(&streams));
        streams.follow_from(first);
        assert!(second.is_ahead(&streams));
        let mut fan_outs = FanOuts::default();
        assert_eq!(streams.read_tail(0, &mut fan_outs, |_, _| panic!("unexpected gap")).unwrap(), (2, false));
        assert!(!second.is_ahead(&streams));
    }
}
