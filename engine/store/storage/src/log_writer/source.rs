//! Tracks the records of one worker from their append until their outcome is reported.

use std::collections::VecDeque;

use eventstream_core::clock::Nanos;

use super::super::feed::{Batch, LogConsumer, LogOutcome, OUTSTANDING_MAX, Settled};
use super::super::log::{Appended, EventLog};

/// The result of appending a worker's frames.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Destination {
    /// The frames were appended to the stream with this index.
    Stream(usize),
    /// The frames are too large for a segment.
    Refused,
    /// The frames' stream was abandoned.
    GivenUp,
}

/// Consecutive records from one worker that were appended to the same stream. Their outcome has not been reported yet.
#[derive(Clone, Copy)]
struct UnsettledRecords {
    destination: Destination,
    next_offset: u64,
    count: u32,
}

/// One worker's feed and its outstanding records.
pub(super) struct Source {
    pub feed: LogConsumer,
    /// A partially consumed batch, and the byte position reached in it.
    pub batch: Option<(Batch, usize)>,
    unsettled: VecDeque<UnsettledRecords>,
    /// The number of unsettled frames.
    frames: usize,
    /// The number of settled frames, which is the sequence number of the first unsettled one.
    settled_count: u64,
    /// The offset after the worker's last record, indexed by stream.
    ends: Vec<u64>,
    /// The shortest sync interval among the streams of the awaited batches received in this duty cycle.
    pub awaited_interval_ns: Option<Nanos>,
    /// Whether a client was waiting for an outcome when the worker handed over its latest batch.
    pub is_awaited: bool,
}

impl Source {
    pub fn new(feed: LogConsumer, stream_count: usize) -> Self {
        let (unsettled, ends) = (VecDeque::new(), vec![0; stream_count]);
        Self {
            feed,
            batch: None,
            unsettled,
            frames: 0,
            settled_count: 0,
            ends,
            awaited_interval_ns: None,
            is_awaited: false,
        }
    }

    /// Returns whether the worker's outstanding frames have reached half of the limit, which means that the worker may
    /// soon stall.
    pub fn is_half_full(&self) -> bool {
        self.frames >= OUTSTANDING_MAX / 2
    }

    /// Returns whether a client or the worker itself needs the next outcome without delay.
    pub fn is_waiting(&self) -> bool {
        (self.is_awaited && self.frames > 0) || self.batch.is_some()
    }

    /// Returns how soon `stream` must be synced for this worker's sake. Outcomes are reported in order, so its unsynced
    /// records would otherwise delay the acks of a stream with a shorter interval.
    pub fn sync_within_ns(&self, stream: usize, log: &EventLog) -> Option<Nanos> {
        self.awaited_interval_ns.filter(|_| self.ends[stream] > log.durable_offset())
    }

    pub fn note(&mut self, destination: Destination, taken: &Appended) {
        let Appended { offset, records, .. } = *taken;
        self.frames += records as usize;
        if let Destination::Stream(stream) = destination {
            self.ends[stream] = offset + u64::from(records);
        }
        match self.unsettled.back_mut() {
            Some(last) if last.destination == destination && last.next_offset + u64::from(last.count) == offset => {
                last.count += records;
            }
            _ => self.unsettled.push_back(UnsettledRecords { destination, next_offset: offset, count: records }),
        }
    }

    /// Returns the offsets of the unsettled records in `stream` whose sender waits for an ack.
    pub fn awaited_offsets(&self, stream: usize) -> impl Iterator<Item = u64> {
        let each = |records: &UnsettledRecords| {
            std::iter::repeat_n(records.destination, records.count as usize).zip(records.next_offset..)
        };
        self.unsettled.iter().flat_map(each).zip(self.settled_count..).filter_map(move |((to, offset), sequence)| {
            (to == Destination::Stream(stream) && self.feed.progress.is_awaited(sequence)).then_some(offset)
        })
    }

    /// Marks this worker's records in `stream` at or after offset `durable` as lost.
    pub fn abandon(&mut self, stream: usize, durable: u64) {
        for mut records in std::mem::take(&mut self.unsettled) {
            if records.destination == Destination::Stream(stream) {
                let kept = durable.saturating_sub(records.next_offset).min(records.count.into()) as u32;
                if kept > 0 {
                    self.unsettled.push_back(UnsettledRecords { count: kept, ..records });
                }
                records =
                    UnsettledRecords { destination: Destination::GivenUp, count: records.count - kept, ..records };
            }
            if records.count > 0 {
                self.unsettled.push_back(records);
            }
        }
    }

    /// Reports to the worker which of its frames have become durable. Returns their number.
    pub fn settle(&mut self, logs: &[EventLog]) -> usize {
        let mut settled = 0;
        while let Some(records) = self.unsettled.front_mut() {
            let (ended, kept) = match records.destination {
                Destination::Refused => (records.count, LogOutcome::Refused),
                Destination::GivenUp => (records.count, LogOutcome::GivenUp),
                Destination::Stream(stream) => {
                    let log = &logs[stream];
                    let ended =
                        log.durable_offset().saturating_sub(records.next_offset).min(records.count.into()) as u32;
                    (ended, if log.is_synced() { LogOutcome::Durable } else { LogOutcome::Written })
                }
            };
            if ended == 0 {
                break;
            }
            let pushed = self.feed.settled.push(Settled { count: ended, kept });
            debug_assert!(pushed.is_ok(), "the ring can hold an outcome for every outstanding frame");
            records.count -= ended;
            records.next_offset += u64::from(ended);
            settled += ended as usize;
            if records.count == 0 {
                self.unsettled.pop_front();
            }
        }
        self.frames -= settled;
        self.settled_count += settled as u64;
        self.feed.settled.publish();
        if settled > 0 {
            self.feed.wake_worker();
        }
        settled
    }
}
