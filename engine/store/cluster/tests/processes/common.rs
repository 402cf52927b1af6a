//! Shared test helpers: a record format, node options and a log reader.

use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use eventstream_cluster::driver::StreamReader;
use eventstream_cluster::format::MAIN_STREAM;
use eventstream_cluster::{
    CommittedIds, EventId, Excerpt, LogOptions, LoggedId, NodeOptions, Records, Step, StreamQueue,
};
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
        log: LogOptions { segment_bytes, retention_bytes: 1 << 30, window_ns, tail_bytes: 16 << 10, streams: None },
        election_ticks: 50,
        heartbeat_ticks: 10,
        uncommitted_bytes: 1 << 20,
        message_bytes: 1 << 18,
        entry_bytes_max: 1 << 18,
        messages_in_flight: 16,
        seed: SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_nanos() as u64,
    }
}

/// Starts a thread that stands for the log writer, and calls `each` with the first offset and the records of each run.
/// It stores nothing, so a node starts with the oldest entry in its log.
pub fn follow(mut each: impl FnMut(u64, &[u8]) + Send + 'static) -> Arc<StreamQueue> {
    let (wake, woken) = std::sync::mpsc::channel();
    let queue = Arc::new(StreamQueue::new(move || _ = wake.send(())));
    let weak = Arc::downgrade(&queue);
    std::thread::spawn(move || {
        for queue in woken.iter().map_while(|()| weak.upgrade()) {
            for step in queue.take().0 {
                let end = match step {
                    Step::Append(run) if run.bytes.is_empty() => run.offsets.end,
                    Step::Append(run) => {
                        each(run.offsets.start, &run.bytes);
                        run.offsets.end
                    }
                    Step::Skip { until, .. } => until,
                };
                queue.note_written(MAIN_STREAM, end, end);
            }
        }
    });
    queue
}

/// Returns the response of a node that has no events other than those in its log.
pub fn no_streams() -> StreamReader {
    Arc::new(|_| Ok(Excerpt::Expired(u64::MAX).into()))
}
