//! Tracks the records of one worker from their append until their outcome is reported.

use std::collections::VecDeque;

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
}

impl Source {
    pub fn new(feed: LogConsumer, stream_count: usize) -> Self {
        let (unsettled, ends) = (VecDeque::new(), vec![0; stream_count]);
        Self { feed, batch: None, unsettled, frames: 0, settled_count: 0, ends }
    }

    /// Returns whether the worker's outstanding frames have reached half of the limit, which means that the worker may
    /// soon stall.
    pub fn is_half_full(&self) -> bool {
        self.frames >= OUTSTANDING_MAX / 2
    }

    /// Returns whether a client or the worker itself needs the next outcome without delay.
    pub fn is_waiting(&self) -> bool {
        self.feed.progress.awaited_count() > self.settled_count || self.batch.is_some()
    }

    /// Returns whether a client waits for a sync of `stream` that has not begun. Outcomes are reported in order, so a
    /// client also waits for the worker's earlier records in other streams.
    pub fn awaits_sync(&self, stream: usize, log: &EventLog) -> bool {
        let unsynced_offset = log.unsynced_offset();
        let mut left = self.feed.progress.awaited_count().saturating_sub(self.settled_count);
        let mut awaited = self.unsettled.iter().map_while(|records| {
            let count = left.min(records.count.into());
            left -= count;
            (count > 0).then_some((records.destination, records.next_offset + count))
        });
        self.ends[stream] > unsynced_offset
            && awaited.any(|(destination, end)| destination == Destination::Stream(stream) && end > unsynced_offset)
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
