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

use super::threads::Threads;
use super::{Handle, Request, StreamReader};
use crate::format::Entry;
use crate::log::{Archive, MetadataFile, Repairs, Unavailable};
use crate::maintenance::Maintenance;
use crate::storage::{from_raft, to_raft};
use crate::transport::wire::operation::What;
use crate::transport::wire::{NodeState, RangeRead, ReadRange};
use crate::transport::{Operated, Operator};
use crate::{Directory, StreamQueue, decoding};

pub(super) const LOG_TARGET: &str = module_path!();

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
/// Interval between checks of the files that only a startup reads.
const METADATA_CHECK_INTERVAL: Duration = Duration::from_secs(3600);

pub(crate) type ReadRequest = (What, oneshot::Sender<Operated>);

/// State used by the read, repair and fetch threads.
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
    /// Starts the read, repair and fetch threads.
    pub(super) fn start(
        &self,
        reads: Receiver<ReadRequest>,
        read_stream: StreamReader,
        streams: Option<(Handle, Arc<StreamQueue>)>,
    ) -> io::Result<Threads<Sender<()>>> {
        let (stop, stopping) = bounded(0);
        let [reading, repairing, fetching] = [(); 3].map(|()| Self { stop: stopping.clone(), ..self.clone() });
        let threads = Threads::new(stop)
            .spawn("cluster-read", move || reading.serve_reads(&reads, &read_stream))?
            .spawn("cluster-repair", move || repairing.serve_suspects())?;
        let Some((handle, queue)) = streams else { return Ok(threads) };
        threads.spawn("cluster-fetch", move || fetching.catch_up(&handle, &queue))
    }

    pub fn is_stopping(&self) -> bool {
        self.stop.try_recv() == Err(TryRecvError::Disconnected)
    }

    /// Fetches a description of the open log's files from the raft thread.
    fn open_archive(&self) -> Option<Archive> {
        let (answer, answered) = bounded(1);
        let answer = Box::new(move |archive| drop(answer.send(archive)));
        self.requests.try_send(Request::Archive { answer }).ok()?;
        answered.recv_timeout(ARCHIVE_TIMEOUT).ok()
    }

    fn archive(&self) -> io::Result<Arc<Archive>> {
        let surveyed = self.maintenance.lock().outage.as_ref().and_then(|(_, archive)| archive.clone());
        let archive = surveyed.or_else(|| self.open_archive().map(Arc::new));
        archive.ok_or_else(|| io::Error::other("the node is busy or stopping"))
    }

    fn serve_reads(&self, reads: &Receiver<ReadRequest>, read_stream: &StreamReader) {
        loop {
            let (what, answer) = select! {
                recv(reads) -> request => match request { Ok(request) => request, Err(_) => return },
                recv(self.stop) -> _ => return,
            };
            let mut state = NodeState::default();
            let outcome = match what {
                What::Read(range) => self.read(&range).map(|read| state.read = Some(read)),
                What::ReadStream(part) => {
                    read_stream(&part).map(|it| state.stream_read = Some(it)).map_err(io::Error::other)
                }
                _ => Ok(()),
            };
            let state = outcome.map(|()| state);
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
            if head.is_lost && head.kind.has_events() {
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
        // The time of the next attempt for each segment.
        let mut pending: BTreeMap<u64, Instant> = BTreeMap::new();
        let (mut files_due, mut metadata_due) = (Instant::now() + FILE_CHECK_INTERVAL, Instant::now());
        while self.stop.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            let now = Instant::now();
            let mut suspects = std::mem::take(&mut self.maintenance.lock().suspects);
            if now >= files_due {
                files_due = now + FILE_CHECK_INTERVAL;
                suspects.extend(self.short_segments());
            }
            if now >= metadata_due {
                metadata_due = now + METADATA_CHECK_INTERVAL;
                let found = Directory::new(&self.directory).and_then(|disk| MetadataFile::find_corrupt(&disk));
                self.maintenance.lock().corrupt_files.extend(found.unwrap_or_default());
            }
            suspects.into_iter().for_each(|segment| _ = pending.entry(segment).or_insert(now));
            pending.retain(|segment, due| {
                if now < *due || self.is_stopping() {
                    return true;
                }
                let Some(archive) = self.open_archive() else { return true };
                let results = self.repair(&archive, *segment);
                let is_final = results.iter().all(|result| matches!(result, Ok(()) | Err(Unavailable::Everywhere)));
                *due = Instant::now() + if is_final { LOST_RETRY_INTERVAL } else { RETRY_INTERVAL };
                results.iter().any(Result::is_err)
            });
        }
    }

    /// Repairs a segment, and reports the outcome in the log and the status. Returns a result for each corrupt part.
    pub fn repair(&self, archive: &Archive, segment: u64) -> Vec<Result<(), Unavailable>> {
        let repair = || -> io::Result<Repairs> {
            let mut disk = Directory::new(&self.directory)?;
            archive.repair_or_mark_lost(&mut disk, segment, &mut |range| self.fetch(archive, range))
        };
        let (mut results, mut unrepaired) = (Vec::new(), None);
        match repair() {
            Ok(repairs) => {
                for (corruption, result) in repairs {
                    match &result {
                        Ok(()) if corruption.is_lost => tracing::error!(
                            "no node's raft log has an intact copy of {corruption}; events that are in no stream \
                             either are lost"
                        ),
                        Ok(()) => tracing::warn!("repaired corruption in the replicated log: {corruption}"),
                        Err(why) => _ = unrepaired.get_or_insert_with(|| format!("{corruption}: {why}")),
                    }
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
        if let Some(text) = unrepaired {
            shared.unrepaired.insert(segment, text.clone());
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
