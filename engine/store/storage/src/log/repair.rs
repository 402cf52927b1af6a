//! Repairs a node's copy of a replicated stream with events from the other nodes.
//!
//! A repair writes the segment again in its compressed form, from its intact records and the fetched ones. It includes
//! any gap before the next segment.
//!
//! - **Threads**: any thread can report a suspect offset. The `compress` thread repairs, because it alone replaces
//!   segments.
//! - **Invariant**: a subscriber skips an event only after all other nodes have reported that they lack it too.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use eventstream_core::runtime::lock;
use eventstream_replica::{Excerpt, StreamQueue};

use super::compress::{BlockWriter, Output};
use super::index::Index;
use super::merge::{MergeJob, Merger};
use super::reader::{Item, Reader};
use super::runs::parts;
use super::view::{Segment, View};
use crate::format::{Form, RecordView, encode};

const LOG_TARGET: &str = "eventstream::storage::maintenance";

/// The shortest pause after a failed attempt. It is also a multiple of the attempt's duration.
const RETRY_MIN: Duration = Duration::from_secs(2);
const RETRY_FACTOR: u32 = 4;

/// Asks the other nodes for the first events of these offsets of a stream.
pub type Fetch = Arc<dyn Fn(&str, Range<u64>) -> Result<Excerpt, String> + Send + Sync>;

/// The part of a view that only a replicated stream has.
pub struct CopyState {
    /// The stream's name in the raft log.
    pub key: String,
    pub(crate) queue: Arc<StreamQueue>,
    /// Set once the node is a member of its cluster.
    pub fetch: OnceLock<Fetch>,
    /// Asks the writer to close a corrupt segment. Relaxed, because it guards no data.
    pub(crate) wants_roll: AtomicBool,
    repairs: Mutex<Repairs>,
}

#[derive(Default)]
struct Repairs {
    /// Offsets that may be corrupt, each with the time of the next attempt and the error of the last one.
    suspects: BTreeMap<u64, (Instant, Option<String>)>,
    /// The first and the next offset of the events that no node has.
    lost: BTreeMap<u64, u64>,
}

impl CopyState {
    pub(crate) fn new(key: String, queue: Arc<StreamQueue>) -> Self {
        Self { key, queue, fetch: OnceLock::new(), wants_roll: AtomicBool::new(false), repairs: Mutex::default() }
    }

    /// Has the segment with this offset repaired.
    pub fn suspect(&self, offset: u64) {
        lock(&self.repairs).suspects.entry(offset).or_insert_with(|| (Instant::now(), None));
    }

    /// Returns whether a repair has found that no node has this event.
    pub fn is_lost(&self, offset: u64) -> bool {
        lock(&self.repairs).lost.range(..=offset).next_back().is_some_and(|(_, until)| offset < *until)
    }

    /// Returns whether a part of the segment is suspect or lost.
    pub(crate) fn has_fault_in(&self, segment: &Segment) -> bool {
        let (repairs, offsets) = (lock(&self.repairs), segment.base_offset()..segment.next_offset());
        repairs.suspects.range(offsets.clone()).next().is_some() || repairs.lost.range(offsets).next().is_some()
    }
}

impl View {
    /// Returns whether a reader must wait for an event that it cannot read, and requests its repair.
    pub(super) fn awaits_repair(&self, offset: u64) -> bool {
        let copy = self.copy().filter(|copy| !self.has_expired(offset) && !copy.is_lost(offset));
        copy.inspect(|copy| copy.suspect(offset)).is_some()
    }

    /// Describes the repairs that have failed so far, and the events that no node has.
    pub fn repair_report(&self) -> (Vec<String>, Vec<String>) {
        let Some(repairs) = self.copy().map(|copy| lock(&copy.repairs)) else { return Default::default() };
        let stream = &self.stream;
        let failed = repairs.suspects.iter().filter_map(|(offset, (_, error))| {
            Some(format!("stream {stream} from offset {offset}: {}", error.as_ref()?))
        });
        let lost = repairs.lost.iter().filter(|(_, until)| !self.has_expired(*until - 1));
        (
            failed.collect(),
            lost.map(|(from, until)| format!("offsets {from} to {} of stream {stream}", until - 1)).collect(),
        )
    }

    /// Repairs one suspect segment, if that is due. Returns whether it has succeeded.
    pub(crate) fn repair_next(self: &Arc<Self>, stop: &AtomicBool) -> bool {
        let Some((copy, fetch)) = self.copy().and_then(|copy| Some((copy, copy.fetch.get()?))) else { return false };
        let began = Instant::now();
        let due = lock(&copy.repairs).suspects.iter().find(|(_, (due, _))| *due <= began).map(|(offset, _)| *offset);
        let (Some(offset), segments) = (due, self.segments()) else { return false };
        let after = segments.partition_point(|segment| segment.base_offset() <= offset);
        let (segment, next) = (segments[..after].last(), segments.get(after).map(|next| next.base_offset()));
        let end = next.or(segment.map(|last| last.next_offset())).unwrap_or(0).max(offset + 1);
        let offsets = segment.map_or(offset, |segment| segment.base_offset())..end;
        let repaired = match segment {
            // Without a segment before the gap, there is no place for the events.
            None => Ok(Vec::from_iter((!self.has_expired(offset)).then(|| offsets.clone()))),
            Some(segment) if segment.index().is_none() || segment.replacement.get().is_some() => {
                copy.wants_roll.store(segment.index().is_none(), Ordering::Relaxed);
                return false;
            }
            Some(segment) => {
                self.rewrite(segment, next.unwrap_or(segment.next_offset()), &|it| fetch(&copy.key, it), stop)
            }
        };
        let (mut repairs, stream) = (lock(&copy.repairs), &self.stream);
        let lost = match repaired.map_err(|error| error.to_string()) {
            Ok(lost) => lost,
            Err(error) => {
                let due = Instant::now() + RETRY_MIN.max(began.elapsed() * RETRY_FACTOR);
                if repairs.suspects.insert(offset, (due, Some(error.clone()))).is_none_or(|(_, old)| old.is_none()) {
                    tracing::error!(target: LOG_TARGET, %stream, offset, error, "cannot repair a replicated stream yet");
                }
                return false;
            }
        };
        repairs.suspects.retain(|suspect, _| !offsets.contains(suspect));
        let known = Vec::from_iter(repairs.lost.extract_if(offsets, |_, _| true));
        for Range { start: from, end: until } in lost {
            repairs.lost.insert(from, until);
            if !known.contains(&(from, until)) {
                tracing::error!(
                    target: LOG_TARGET, %stream, from, until,
                    "no node has an intact copy of these events; subscribers receive a gap notice for them"
                );
            }
        }
        true
    }

    /// Replaces a segment with one that has all available events before `end`. Returns the offsets of the others.
    fn rewrite(
        self: &Arc<Self>,
        segment: &Segment,
        end: u64,
        fetch: &dyn Fn(Range<u64>) -> Result<Excerpt, String>,
        stop: &AtomicBool,
    ) -> io::Result<Vec<Range<u64>>> {
        let mut output = Output::create(self, stop)?;
        output.write(&segment.header.encode_as(Form::Compressed, true))?;
        let mut copy = SegmentCopy::new(segment, BlockWriter::new(segment, &mut output, Merger::default()));
        let mut reader = Reader::without_repairs(self.clone(), segment.base_offset());
        let mut fetched_count = 0;
        while copy.next_offset < end {
            let until = match reader.read_before(end) {
                Ok(Some(Item::Record(record))) => {
                    copy.push(&record)?;
                    continue;
                }
                Ok(Some(Item::Gap(gap))) => gap.until.min(end),
                // A bad sector hides where the corruption ends.
                Err(error) if error.error.raw_os_error() == Some(rustix::io::Errno::IO.raw_os_error()) => end,
                Err(error) => return Err(error.error),
                Ok(None) => end,
            };
            fetched_count += copy.fill(until, fetch)?;
        }
        let lost = std::mem::take(&mut copy.lost);
        if segment.base_offset() < end && (fetched_count > 0 || lost.is_empty()) {
            let index = copy.finish()?;
            match self.adopt_output(segment, index, stop) {
                Err(error) if error.kind() == ErrorKind::NotFound && !self.has(segment) => {}
                adopted => adopted?,
            }
            tracing::warn!(
                target: LOG_TARGET, stream = %self.stream, segment = segment.file(), fetched_count,
                "repaired corruption in a replicated stream"
            );
        }
        Ok(lost)
    }
}

/// The replacement of a segment, while it is being written.
struct SegmentCopy<'a, 'd> {
    blocks: BlockWriter<'a, 'd>,
    job: MergeJob,
    epoch: u32,
    next_offset: u64,
    lost: Vec<Range<u64>>,
    encoded: Vec<u8>,
}

impl<'a, 'd> SegmentCopy<'a, 'd> {
    fn new(segment: &Segment, blocks: BlockWriter<'a, 'd>) -> Self {
        let (job, lost, encoded) = Default::default();
        Self { blocks, job, epoch: segment.header.epoch, next_offset: segment.base_offset(), lost, encoded }
    }

    fn push(&mut self, record: &RecordView<'_>) -> io::Result<()> {
        self.encoded.clear();
        encode(&mut self.encoded, &record.to_record(), record.offset, self.epoch, 0);
        self.job.add_record(&self.encoded);
        self.next_offset += 1;
        if self.job.is_full() { self.end_job() } else { Ok(()) }
    }

    fn end_job(&mut self) -> io::Result<()> {
        self.job = self.blocks.submit(std::mem::take(&mut self.job))?;
        Ok(())
    }

    /// Adds the other nodes' events before `until`, and returns their number.
    fn fill(&mut self, until: u64, fetch: &dyn Fn(Range<u64>) -> Result<Excerpt, String>) -> io::Result<u64> {
        let mut count = 0;
        while let from = self.next_offset
            && from < until
        {
            let resumes_at = match fetch(from..until).map_err(io::Error::other)? {
                Excerpt::Events(run) => {
                    // A segment has only one epoch.
                    for part in parts(&run)
                        .filter(|part| run.epoch == self.epoch && part.offsets().start < until)
                        .collect::<Vec<_>>()
                    {
                        part.try_for_each(|record| {
                            if record.offset == self.next_offset && record.offset < until {
                                self.push(&record)
                            } else {
                                Ok(())
                            }
                        })?;
                    }
                    run.offsets.end
                }
                Excerpt::Expired(offset) | Excerpt::Lost(offset) => offset,
            };
            count += self.next_offset - from;
            if self.next_offset == from {
                // The records of a block are consecutive.
                self.end_job()?;
                self.next_offset = resumes_at.clamp(from + 1, until);
                self.lost.push(from..self.next_offset);
            }
        }
        Ok(count)
    }

    fn finish(mut self) -> io::Result<Index> {
        self.end_job()?;
        self.blocks.finish()
    }
}
