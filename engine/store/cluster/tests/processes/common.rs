//! Shared test helpers: a record format, node options and a log reader.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use eventstream_cluster::format::{HEAD_BYTES, HEADER_BYTES, Head, Kind, Tip};
use eventstream_cluster::{CommittedIds, EventId, Log, LogOptions, LoggedId, NodeOptions, Records};
use eventstream_core::dedup::DedupConfig;

/// Size of a test record: an offset, a timestamp and an id.
pub const RECORD_BYTES: usize = 32;

#[derive(Clone)]
pub struct Plain;

impl Records for Plain {
    fn place(&self, records: &mut [u8], first: u64, time_ns: u64) {
        for (offset, record) in (first..).zip(records.as_chunks_mut::<RECORD_BYTES>().0) {
            record[..8].copy_from_slice(&offset.to_be_bytes());
            record[8..16].copy_from_slice(&time_ns.to_be_bytes());
        }
    }

    fn for_each_id(&self, records: &[u8], each: &mut dyn FnMut(LoggedId<'_>)) {
        for record in records.as_chunks::<RECORD_BYTES>().0 {
            each(LoggedId { id: record[16..].try_into().unwrap(), ..LoggedId::default() });
        }
    }
}

/// Returns a record whose offset and timestamp are not assigned yet.
pub fn record(id: &EventId) -> Vec<u8> {
    [&[0; RECORD_BYTES - 16][..], id].concat()
}

/// Returns node options for tests. Use small segments so that a short run creates many.
pub fn ids_for(options: &NodeOptions) -> Arc<CommittedIds> {
    CommittedIds::new(DedupConfig::unlimited(options.log.window_ns))
}

pub fn options(segment_bytes: u64) -> NodeOptions {
    let window_ns = 600_000_000_000;
    NodeOptions {
        log: LogOptions { segment_bytes, retention_bytes: 1 << 30, window_ns, tail_bytes: 16 << 10 },
        election_ticks: 50,
        heartbeat_ticks: 10,
        uncommitted_bytes: 1 << 20,
        message_bytes: 1 << 18,
        entry_bytes_max: 1 << 18,
        messages_in_flight: 16,
        seed: SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_nanos() as u64,
    }
}

/// Reads applied entries directly from the log files, as a reader thread would.
pub struct Follower {
    pub directory: PathBuf,
    /// Number of the current segment. `position` is the byte position within it.
    segment: u64,
    position: usize,
    /// The offset following the last event read.
    pub next_offset: u64,
}

impl Follower {
    pub fn new(directory: PathBuf) -> Self {
        Self { directory, segment: 0, position: HEADER_BYTES, next_offset: 0 }
    }

    /// Reads all newly applied entries, and calls `each` with the first offset and the records of every entry that has
    /// events.
    pub fn follow(&mut self, log: &Log, applied: &Tip, mut each: impl FnMut(u64, &[u8])) {
        for extent in log.extents(applied) {
            if extent.number < self.segment {
                continue;
            }
            if extent.number > self.segment {
                (self.segment, self.position) = (extent.number, HEADER_BYTES);
            }
            let mut bytes = vec![0; extent.end as usize - self.position];
            let file = File::open(self.directory.join(&**extent.file)).unwrap();
            file.read_exact_at(&mut bytes, self.position as u64).unwrap();
            let mut rest = &bytes[..];
            while !rest.is_empty() {
                let head = Head::decode(rest, extent.salt).expect("the entry is corrupt");
                if head.kind == Kind::Events {
                    let payload = &rest[HEAD_BYTES..HEAD_BYTES + head.payload_bytes as usize];
                    each(head.tip.next_offset - u64::from(head.events), payload);
                    self.next_offset = head.tip.next_offset;
                }
                rest = &rest[head.entry_bytes()..];
            }
            self.position = extent.end as usize;
        }
    }
}
