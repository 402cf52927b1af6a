//! Reading the event log for subscribers: at its end once for all, further back for each by itself.
//!
//! What is appended is read back from the page cache rather than handed over: a subscription that falls behind, starts earlier or comes
//! back after a crash reads the same records in the same way, so that there is no seam at which one could be missed or come twice.
//!
//! - **Thread**: the delivery agent's; it may wait for the disk.
//! - **Invariant**: a cursor joins those at the end of the log only at the offset that is read there next.

use std::sync::Arc;

use super::fan_out::{FanOuts, Kind, Rendered};
use super::frames::{self, GapNotice, Origin};
use crate::frame::LENGTH_BYTES;
use crate::storage::TopicFilter;
use crate::storage::format::RecordView;
use crate::storage::log::{Gap, Item, Position, Reader, Start, View};
use crate::storage::{DEFAULT_STREAM, StorageError, is_logged};

/// Records read at the end of a stream in one cycle.
const TAIL_RECORDS: usize = 4_096;
/// Records that a cursor passes in one cycle, whether they are for it or not.
const CURSOR_RECORDS: usize = 4_096;

/// One stream of the log.
pub struct Stream {
    pub view: Arc<View>,
    /// What is read at its end, if somebody wants it.
    tail: Option<Reader>,
    /// Where the tail was when fan-outs were sent last.
    sent_offset: u64,
    /// Filters of the topics that are written here; none where it takes what no other stream does.
    topics: Vec<TopicFilter>,
    /// It is not configured any more: what it holds is read, and nothing is written.
    is_former: bool,
    /// Other nodes of the cluster have it, too.
    is_replicated: bool,
}

/// All streams, in the order of the log's.
#[derive(Default)]
pub struct Streams(Vec<Stream>);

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

impl Streams {
    pub fn new(views: impl IntoIterator<Item = Arc<View>>) -> Self {
        let stream = |view| Stream {
            view,
            tail: None,
            sent_offset: 0,
            topics: Vec::new(),
            is_former: false,
            is_replicated: false,
        };
        Self(views.into_iter().map(stream).collect())
    }

    /// With the filters of each stream's topics, in the same order.
    pub fn with_topics(mut self, topics: impl IntoIterator<Item = Vec<TopicFilter>>) -> Self {
        self.0.iter_mut().zip(topics).for_each(|(stream, topics)| stream.topics = topics);
        self
    }

    /// And streams that earlier configurations had.
    pub fn with_former(mut self, views: impl IntoIterator<Item = Arc<View>>) -> Self {
        self.0.extend(Self::new(views).0.into_iter().map(|stream| Stream { is_former: true, ..stream }));
        self
    }

    /// And that of the cluster, which has its topics before all others.
    pub fn with_replicated(mut self, replicated: Option<(Arc<View>, Vec<TopicFilter>)>) -> Self {
        if let Some((view, topics)) = replicated {
            let stream = Self::new([view]).0.into_iter().map(|stream| Stream {
                is_replicated: true,
                topics: topics.clone(),
                ..stream
            });
            self.0.splice(0..0, stream);
        }
        self
    }

    pub fn is_replicated(&self, index: usize) -> bool {
        self.0.get(index).is_some_and(|stream| stream.is_replicated)
    }

    /// Returns the view of the cluster's stream, if the topic is replicated.
    pub fn replicated_view(&self, topic: &[u8]) -> Option<&Arc<View>> {
        let has_topic = |stream: &&Stream| stream.topics.iter().any(|filter| filter.matches(topic));
        self.0.iter().filter(|stream| stream.is_replicated).find(has_topic).map(|stream| &stream.view)
    }

    /// Returns the one stream to which a filter's topics go, or `default` if there are several.
    pub fn main_stream(&self, filter: &TopicFilter) -> &str {
        match self.of_filter(filter)[..] {
            [only] => only,
            _ => DEFAULT_STREAM,
        }
    }

    /// Names of the streams to which topics of a filter may go. A topic goes to the first stream that has a filter for it.
    pub fn of_filter(&self, filter: &TopicFilter) -> Vec<&str> {
        let mut before: Vec<&TopicFilter> = Vec::new();
        let mut found = Vec::new();
        for stream in self.0.iter().filter(|stream| !stream.is_former) {
            let shared: Vec<TopicFilter> = match &stream.topics[..] {
                [] => vec![filter.clone()],
                topics => topics.iter().filter_map(|topics| topics.intersection(filter)).collect(),
            };
            if shared.iter().any(|shared| !before.iter().any(|before| before.covers(shared))) {
                found.push(&*stream.view.stream);
            }
            before.extend(&stream.topics);
        }
        found
    }

    /// There is no log.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn find(&self, name: &str) -> Option<usize> {
        self.0.iter().position(|stream| stream.view.stream == name)
    }

    pub fn view(&self, index: usize) -> Option<&Arc<View>> {
        self.0.get(index).map(|stream| &stream.view)
    }

    /// Where the last record of a stream is that matches.
    pub fn last_that_matches(
        &self,
        index: usize,
        filter: &TopicFilter,
        classes: [bool; 3],
    ) -> Result<Option<Position>, StorageError> {
        self.0.get(index).map_or(Ok(None), |stream| stream.last_that_matches(filter, classes))
    }

    /// Begins to read at the end, where that is not done yet.
    pub fn follow(&mut self) {
        for stream in &mut self.0 {
            if stream.tail.is_none() {
                stream.tail = stream.view.reader(Start::Latest, None).ok();
                stream.mark();
            }
        }
    }

    /// The same, but where a cursor that has caught up stands.
    pub fn follow_from(&mut self, cursor: Cursor) {
        for (stream, reader) in self.0.iter_mut().zip(cursor.readers) {
            if stream.tail.is_none() {
                stream.tail = reader.map(Reader::without_filter);
                stream.mark();
            }
        }
    }

    /// Nobody wants what is read at the end any more.
    pub fn leave(&mut self) {
        self.0.iter_mut().for_each(|stream| stream.tail = None);
    }

    /// What has been read so far has been sent.
    pub fn mark(&mut self) {
        self.0.iter_mut().for_each(Stream::mark);
    }

    /// Reads on at the end of a stream and renders it for the fan-outs, until they have much to send. Returns how many records that were, and
    /// whether it was much.
    pub fn read_tail(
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

    /// A cursor for all streams that starts where those at the end have been sent last.
    pub fn cursor_at_sent(&self, kind: &Kind) -> Cursor {
        let reader = |stream: &Stream| {
            let position = stream.view.position(stream.sent_offset);
            let start = if stream.tail.is_some() { Start::At(position) } else { Start::Latest };
            stream.view.reader(start, Some(kind.filter.clone())).ok()
        };
        Cursor::new(kind, self.0.iter().map(reader).collect(), None)
    }
}

impl Stream {
    fn mark(&mut self) {
        if let Some(reader) = &self.tail {
            self.sent_offset = reader.offset();
        }
    }

    /// Looks through the segments from the newest to the oldest, each from its beginning.
    fn last_that_matches(&self, filter: &TopicFilter, classes: [bool; 3]) -> Result<Option<Position>, StorageError> {
        let mut until = self.view.end_offset();
        for segment in self.view.segments().iter().rev() {
            let base = segment.base_offset();
            let position = Position { epoch: segment.header.epoch, offset: base };
            let Ok(mut reader) = self.view.reader(Start::At(position), Some(filter.clone())) else { continue };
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
}

/// A subscription's own place in the log.
pub struct Cursor {
    classes: [bool; 3],
    /// Of each stream that it reads.
    readers: Vec<Option<Reader>>,
    only: Option<usize>,
    tags_streams: bool,
}

/// How far a cursor got.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Got {
    /// There is more, or will be: it is to be stepped again.
    On,
    /// It is where those at the end of the log are, and may join them.
    CaughtUp,
}

impl Cursor {
    /// `readers` has an entry for each stream. `only` is the index of the one stream that the subscription is limited to.
    pub fn new(kind: &Kind, readers: Vec<Option<Reader>>, only: Option<usize>) -> Self {
        Self { classes: kind.classes, readers, only, tags_streams: kind.tags_streams }
    }

    /// Reads on, at most as far as the ends have been read. Appends what is for the subscription. Returns how many records were looked
    /// at, too.
    pub fn step(
        &mut self,
        sub: u32,
        streams: &Streams,
        room: usize,
        out: &mut Rendered,
    ) -> Result<(Got, usize), StorageError> {
        let (mut count, mut is_behind) = (0, false);
        for (index, (reader, stream)) in (0..).zip(self.readers.iter_mut().zip(&streams.0)) {
            let Some(reader) = reader else { continue };
            let end = stream.tail.as_ref().map_or_else(|| stream.view.end_offset(), Reader::offset);
            let mut left = CURSOR_RECORDS;
            while reader.offset() < end && left > 0 && out.bytes.len() < room {
                let before = reader.offset();
                match reader.read_before(end)? {
                    Some(Item::Record(record)) if self.classes[record.class as usize] => {
                        let tag = self.tags_streams.then_some(index);
                        frames::tagged_event(&mut out.bytes, sub, tag, &origin(&record), body(&record));
                        out.frames += 1;
                    }
                    Some(Item::Record(_)) => {}
                    // In order with the events, because a client resumes after the last thing it received.
                    Some(Item::Gap(gap)) => say_gap(&mut out.bytes, sub, &stream.view, gap),
                    None => break,
                }
                let passed = (reader.offset() - before) as usize;
                left = left.saturating_sub(passed.max(1));
                count += passed;
            }
            is_behind |= reader.offset() < end;
        }
        // Of one stream only it never joins the others, which get all.
        let is_done = !is_behind && self.only.is_none();
        Ok((if is_done { Got::CaughtUp } else { Got::On }, count))
    }

    /// Whether it has passed what is read next at the end of some stream: others have begun to read there meanwhile. It joins them when
    /// they have come as far, or it would get what it has once more.
    pub fn is_ahead(&self, streams: &Streams) -> bool {
        self.readers.iter().zip(&streams.0).any(|(reader, stream)| match (reader, &stream.tail) {
            (Some(reader), Some(tail)) => reader.offset() > tail.offset(),
            _ => false,
        })
    }

    /// Whether there is something to read now.
    pub fn has_more(&self, streams: &Streams) -> bool {
        self.readers.iter().zip(&streams.0).any(|(reader, stream)| {
            let end = stream.tail.as_ref().map_or_else(|| stream.view.end_offset(), Reader::offset);
            reader.as_ref().is_some_and(|reader| reader.offset() < end)
        })
    }
}

pub fn say_gap(out: &mut Vec<u8>, sub: u32, view: &View, gap: Gap) {
    let Gap { from, until } = gap;
    frames::gap(
        out,
        &GapNotice { sub, stream: &view.stream, epoch: view.last_epoch(), from, to: until, count: until - from },
    );
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frame::{Class, FrameHeader, Priority, encode};
    use crate::storage::disk::RealDisk;
    use crate::storage::format::Record;
    use crate::storage::log::{EventLog, LogOptions};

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

    /// The log grows between two who catch up: the second has read more than those at the end, where the first has begun.
    #[test]
    fn a_cursor_ahead_of_the_tail_does_not_join_it_yet() {
        let scratch = tempfile::tempdir().unwrap();
        let folder = scratch.path().join("log");
        let (mut log, _) = EventLog::open(Arc::new(RealDisk), &folder, LogOptions::new("default")).unwrap();
        append(&mut log, 3);
        let mut streams = Streams::new([log.view()]);
        let filter = TopicFilter::parse("#").unwrap();
        let kind = Kind { sub: 1, filter, classes: [true; 3], tags_streams: false };
        let cursor = || Cursor::new(&kind, vec![log.view().reader(Start::Earliest, None).ok()], None);
        let (mut first, mut second) = (cursor(), cursor());
        assert_eq!(step(&mut first, &streams), (Got::CaughtUp, 3));
        append(&mut log, 2);
        assert_eq!(step(&mut second, &streams), (Got::CaughtUp, 5));
        assert!(!first.is_ahead(&streams));
        streams.follow_from(first);
        assert!(second.is_ahead(&streams));
        let mut fan_outs = FanOuts::default();
        assert_eq!(streams.read_tail(0, &mut fan_outs, |_, _| panic!("nothing is missing")).unwrap(), (2, false));
        assert!(!second.is_ahead(&streams));
    }
}
