//! Reads the log for `cluster verify` and for other nodes, and repairs corrupt entries using copies from other nodes.
//!
//! - **Threads**: `cluster-read` and `cluster-repair`. They are separate so that two nodes can repair from each other
//!   at the same time.
//! - **Overload**: each read covers a bounded number of bytes. If the queue is full, the request is dropped and the
//!   caller retries.

use std::collections::BTreeMap;
use std::io;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, TryRecvError, bounded, select};
use protobuf::Message as _;
use tokio::sync::oneshot;
use tonic::Status;

use super::Request;
use super::threads::Threads;
use crate::Directory;
use crate::decoding;
use crate::format::{Entry, Kind};
use crate::log::{Archive, Corruption, MetadataFile, Repairs, Unavailable};
use crate::maintenance::{Maintenance, RepairTicket};
use crate::storage::{from_raft, to_raft};
use crate::transport::wire::operation::What;
use crate::transport::wire::{NodeState, RangeRead, ReadRange};
use crate::transport::{Operated, Operator};

/// Maximum number of bytes checked per request, so that even a slow disk responds before the caller times out.
const CHECKED_BYTES: usize = 16 << 20;
const RETURNED_BYTES: usize = 512 << 10;
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay between repair attempts, each of which reads the whole segment.
const RETRY_INTERVAL: Duration = Duration::from_secs(3);
/// Interval between checks for deleted and truncated segments.
const FILE_CHECK_INTERVAL: Duration = Duration::from_secs(2);
const LOST_RETRY_INTERVAL: Duration = Duration::from_secs(60);

pub(crate) type ReadRequest = (ReadRange, oneshot::Sender<Operated>);

/// State used by the read, repair and scrub threads.
#[derive(Clone)]
pub(crate) struct Repairer {
    pub directory: PathBuf,
    pub node: u64,
    pub maintenance: Arc<Maintenance>,
    pub operator: Operator,
    pub requests: Sender<Request>,
    /// Disconnected to request shutdown.
    pub stop: Receiver<()>,
}

impl Repairer {
    /// Starts the read, repair and scrub threads.
    pub(super) fn start(
        &self,
        reads: Receiver<ReadRequest>,
        scrub_bytes_per_s: u64,
    ) -> io::Result<Threads<Sender<()>>> {
        let (stop, stopping) = bounded(0);
        let [reading, repairing, scrubbing] = [(); 3].map(|()| Self { stop: stopping.clone(), ..self.clone() });
        let threads = Threads::new(stop)
            .spawn("cluster-read", move || reading.serve_reads(&reads))?
            .spawn("cluster-repair", move || repairing.serve_suspects())?;
        if scrub_bytes_per_s == 0 {
            return Ok(threads);
        }
        threads.spawn("cluster-scrub", move || scrubbing.scrub(scrub_bytes_per_s))
    }

    pub fn is_stopping(&self) -> bool {
        self.stop.try_recv() == Err(TryRecvError::Disconnected)
    }

    /// Fetches a description of the open log's files from the raft thread. The flag indicates whether all applied
    /// entries are already visible to readers.
    pub(super) fn open_archive(&self) -> Option<(Archive, bool)> {
        let (answer, answered) = bounded(1);
        let answer = Box::new(move |archive| drop(answer.send(archive)));
        self.requests.try_send(Request::Archive { answer }).ok()?;
        answered.recv_timeout(ARCHIVE_TIMEOUT).ok()
    }

    fn archive(&self) -> io::Result<Arc<Archive>> {
        let surveyed = self.maintenance.lock().outage.as_ref().and_then(|(_, archive)| archive.clone());
        let archive = surveyed.or_else(|| self.open_archive().map(|(archive, _)| Arc::new(archive)));
        archive.ok_or_else(|| io::Error::other("the node is busy or stopping"))
    }

    fn serve_reads(&self, reads: &Receiver<ReadRequest>) {
        loop {
            let (range, answer) = select! {
                recv(reads) -> request => match request { Ok(request) => request, Err(_) => return },
                recv(self.stop) -> _ => return,
            };
            let state = self.read(&range).map(|read| NodeState { read: Some(read), ..NodeState::default() });
            // The caller may have timed out.
            let _ = answer.send(state.map_err(|error| Status::unavailable(format!("cannot read the log: {error}"))));
        }
    }

    fn read(&self, range: &ReadRange) -> io::Result<RangeRead> {
        let archive = self.archive()?;
        let (first, last) = (range.first.max(archive.first()), range.last.min(archive.committed));
        let mut read = RangeRead { first, last, lost_checksum: Some(0), ..RangeRead::default() };
        let mut bytes_left = if range.wants_entries { RETURNED_BYTES } else { CHECKED_BYTES };
        let found = archive.check(&Directory::new(&self.directory)?, first..=last, |head, payload| {
            // Exclude the timestamp and the running checksum. They can differ in intact entries of old releases.
            let fields =
                [head.tip.index, head.tip.term, head.tip.next_offset, head.kind as u64, head.payload_checksum.into()];
            read.checksum = crc32c::crc32c_append(read.checksum, fields.map(u64::to_be_bytes).as_flattened());
            if head.is_lost && head.kind == Kind::Events {
                read.lost_checksum = read.lost_checksum.map(|checksum| crc32c::crc32c_append(checksum, payload));
            }
            if range.wants_entries && head.tip.index == first + read.entries.len() as u64 {
                read.entries.extend(to_raft(head.to_entry(payload)).write_to_bytes().ok().map(Into::into));
            }
            bytes_left = bytes_left.saturating_sub(head.entry_bytes());
            if bytes_left == 0 {
                read.last = head.tip.index;
            }
            bytes_left > 0
        })?;
        if !found.is_empty() {
            // Retention may have deleted a segment during the check.
            let now = self.archive()?;
            if found.iter().any(|corruption| !now.has_segment(corruption.segment)) {
                return self.read(range);
            }
        }
        for corruption in found {
            self.maintenance.note_if_lost(&corruption);
            if corruption.is_lost {
                read.lost.push(corruption.to_string());
            } else {
                self.maintenance.suspect(corruption.segment);
                read.corruption.push(corruption.to_string());
            }
        }
        if !range.wants_entries && range.first <= archive.first() {
            let files = MetadataFile::find_corrupt(&Directory::new(&self.directory)?)?;
            read.corruption.extend(files.iter().map(MetadataFile::to_string));
            self.maintenance.lock().corrupt_files = files;
        }
        Ok(read)
    }

    /// Returns the segments whose files are missing, or too short for their applied entries.
    fn short_segments(&self) -> Vec<u64> {
        let (answer, answered) = bounded(1);
        // If the queue is full, the request is dropped, and the next check repeats it.
        let _ = self.requests.try_send(Request::Files { answer: Box::new(move |files| drop(answer.send(files))) });
        let files = select! {
            recv(answered) -> files => files.unwrap_or_default(),
            recv(self.stop) -> _ => Vec::new(),
        };
        let is_short = |file: &str, end| !self.directory.join(file).metadata().is_ok_and(|found| found.len() >= end);
        files.into_iter().filter(|(_, file, end)| is_short(file, *end)).map(|(number, ..)| number).collect()
    }

    fn serve_suspects(&self) {
        // For each segment: the time of the next attempt, whether a new request may bring it forward, and the waiting
        // tickets.
        let mut pending: BTreeMap<u64, (Instant, bool, Vec<RepairTicket>)> = BTreeMap::new();
        let mut checked_at = Instant::now();
        while self.stop.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            if checked_at.elapsed() >= FILE_CHECK_INTERVAL {
                checked_at = Instant::now();
                for segment in self.short_segments() {
                    pending.entry(segment).or_insert((checked_at, true, Vec::new()));
                }
            }
            let suspects = std::mem::take(&mut self.maintenance.lock().suspects);
            for (segment, ticket) in suspects {
                let (due, may_hasten, tickets) = pending.entry(segment).or_insert((Instant::now(), true, Vec::new()));
                *due = if *may_hasten { Instant::now() } else { *due };
                tickets.retain(|ticket| Arc::strong_count(ticket) > 1);
                tickets.push(ticket);
            }
            pending.retain(|segment, (due, may_hasten, tickets)| {
                if Instant::now() < *due || self.is_stopping() {
                    return true;
                }
                let Some((archive, true)) = self.open_archive() else { return true };
                let results = self.repair(&archive, *segment);
                let is_lost = |result: &Result<(), Unavailable>| *result == Err(Unavailable::Everywhere);
                let may_skip = archive.has_segment(*segment) && results.iter().all(is_lost);
                tickets.drain(..).for_each(|ticket| _ = ticket.set(may_skip));
                *may_hasten = results.iter().all(|result| result.is_ok() || is_lost(result));
                *due = Instant::now() + if *may_hasten { LOST_RETRY_INTERVAL } else { RETRY_INTERVAL };
                results.iter().any(Result::is_err)
            });
        }
    }

    /// Repairs a segment, and reports the outcome in the log and the status. Returns a result for each corrupt part.
    pub fn repair(&self, archive: &Archive, segment: u64) -> Vec<Result<(), Unavailable>> {
        let repair = || -> io::Result<Repairs> {
            let mut disk = Directory::new(&self.directory)?;
            let repairs = archive.repair_or_mark_lost(&mut disk, segment, &mut |range| self.fetch(archive, range))?;
            // A copy from another node may already be marked as lost.
            for (Corruption { entries, .. }, _) in repairs.iter().filter(|(_, result)| result.is_ok()) {
                let found = archive.check(&disk, entries.start..=entries.end - 1, |_, _| true)?;
                found.iter().for_each(|corruption| self.maintenance.note_if_lost(corruption));
            }
            Ok(repairs)
        };
        let (mut results, mut lost, mut unrepaired) = (Vec::new(), Vec::new(), None);
        match repair() {
            Ok(repairs) => {
                for (corruption, result) in repairs {
                    match &result {
                        Ok(()) if corruption.is_lost => tracing::error!(
                            "no node has an intact copy of {corruption}; subscribers receive a gap notice for the \
                             corrupt events"
                        ),
                        Ok(()) => tracing::warn!("repaired corruption in the replicated log: {corruption}"),
                        Err(why) => _ = unrepaired.get_or_insert_with(|| format!("{corruption}: {why}")),
                    }
                    lost.extend((result == Err(Unavailable::Everywhere)).then_some(corruption.offsets));
                    results.push(result);
                }
            }
            Err(error) => {
                unrepaired = Some(format!("cannot check or repair segment {segment}: {error}"));
                results.push(Err(Unavailable::ForNow(error.to_string())));
            }
        }
        let mut shared = self.maintenance.lock();
        shared.missing_segments.extend(results.contains(&Err(Unavailable::FileMissing)).then_some(segment));
        let known = shared.unrepaired.remove(&segment);
        shared.lost.remove(&segment);
        if let Some(text) = unrepaired {
            shared.unrepaired.insert(segment, text.clone());
            shared.lost.insert(segment, lost);
            drop(shared);
            if known.as_ref() != Some(&text) {
                tracing::error!("the replicated log is corrupt: {text}");
            }
        }
        results
    }

    /// Requests committed entries from each of the other members in turn.
    fn fetch(&self, archive: &Archive, range: RangeInclusive<u64>) -> Result<Vec<Entry>, Unavailable> {
        let (first, last) = range.into_inner();
        let mut reasons = Vec::new();
        for node in archive.members.keys().filter(|node| **node != self.node) {
            if self.is_stopping() {
                return Err(Unavailable::ForNow("the node is stopping".into()));
            }
            let what = What::Read(ReadRange { first, last, wants_entries: true });
            let Some((_, response)) = self.operator.ask(&[*node], Some(what)).pop() else { continue };
            let why = match response.map(|state| state.read) {
                Err(objection) => objection.to_string(),
                Ok(None) => "the peer sent an empty response".into(),
                // Retention has already deleted the entry on that node.
                Ok(Some(read)) if read.first > first => continue,
                Ok(Some(read)) if read.last < first => "the peer has not applied the entry yet".into(),
                // That node's copy is also corrupt.
                Ok(Some(read)) if read.entries.is_empty() => continue,
                Ok(Some(read)) => match read.entries.iter().map(decoding::entry).collect() {
                    Ok(entries) => return Ok(from_raft(entries)),
                    Err(error) => format!("the peer sent an invalid entry: {error}"),
                },
            };
            reasons.push(format!("node {node}: {why}"));
        }
        Err(if reasons.is_empty() { Unavailable::Everywhere } else { Unavailable::ForNow(reasons.join("; ")) })
    }
}
