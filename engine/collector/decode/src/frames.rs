//! Writes kept records as frames of the wire protocol.
//!
//! - **Overload**: a frame that does not fit into the caller's buffer waits here. There is space for one.

use std::ops::Range;

use eventstream_protocol::{FLAG_ROW, HEADER_BYTES, LENGTH_BYTES};
use eventstream_record::columns::{RowBuilder, SetBuilder};
use eventstream_record::scalars::HourCache;
use eventstream_record::set::RecordSet;
use eventstream_record::value::Record;
use eventstream_record::writer::SLACK_BYTES;

use crate::plan::Plan;

/// Size of the header in front of a decoded event's topic.
pub const FRAME_HEADER_BYTES: usize = LENGTH_BYTES + HEADER_BYTES;

/// The caller's buffer, and the size of the frames in it.
pub(crate) struct Target<'a> {
    pub(crate) buffer: &'a mut [u8],
    pub(crate) used: usize,
}

pub(crate) struct FrameWriter {
    pub(crate) priority: u8,
    /// Whether a frame may have a typed row instead of JSON.
    pub(crate) keeps_rows: bool,
    /// The latest record.
    pub(crate) row: Box<RowBuilder>,
    cache: HourCache,
    spill: Box<[u8]>,
    /// Size of the frame that is waiting in `spill`, or zero.
    pending_bytes: usize,
}

impl FrameWriter {
    pub(crate) fn new(event_bytes_max: usize) -> Self {
        let spill = vec![0; FRAME_HEADER_BYTES + event_bytes_max + SLACK_BYTES].into();
        Self {
            priority: 0,
            keeps_rows: false,
            row: RowBuilder::new(event_bytes_max),
            cache: HourCache::default(),
            spill,
            pending_bytes: 0,
        }
    }

    pub(crate) fn pending_bytes(&self) -> usize {
        self.pending_bytes
    }

    #[inline(always)]
    pub(crate) fn has_pending(&self) -> bool {
        self.pending_bytes > 0
    }

    /// Appends a frame with the [`row`](Self::row) to `target`, or else keeps it pending. Returns `false` if the event is
    /// too large.
    #[inline(always)]
    pub(crate) fn write_row(&mut self, plan: &Plan, record: &impl Record, target: &mut Target<'_>) -> bool {
        // The limit applies to the printed size, so a row that may exceed it is printed now.
        let is_typed = self.keeps_rows && self.row.bytes_max() + plan.spec.topic_bytes_max <= plan.spec.event_bytes_max;
        self.write(plan, record, if is_typed { FLAG_ROW } else { 0 }, target, |row, buffer, cache| {
            if is_typed { row.row()?.write(buffer) } else { row.row()?.print(buffer, cache) }
        })
    }

    /// Like [`write_row`](Self::write_row), for a JSON object to which the row's members are added.
    pub(crate) fn write_extended(
        &mut self,
        plan: &Plan,
        record: &impl Record,
        object: &[u8],
        target: &mut Target<'_>,
    ) -> bool {
        self.write(plan, record, 0, target, |row, buffer, cache| row.row()?.print_after(object, buffer, cache))
    }

    /// Like [`write_row`](Self::write_row), for a payload that stays as it is.
    #[inline(always)]
    pub(crate) fn write_copy(
        &mut self,
        plan: &Plan,
        record: &impl Record,
        payload: &[u8],
        target: &mut Target<'_>,
    ) -> bool {
        self.write(plan, record, 0, target, |_, buffer, _| {
            buffer.get_mut(..payload.len())?.copy_from_slice(payload);
            Some(payload.len())
        })
    }

    /// Appends one frame for several rows with the same topic. Returns `false` if they do not fit.
    #[inline]
    pub(crate) fn write_set(
        &mut self,
        plan: &Plan,
        builder: &mut SetBuilder,
        (set, rows): (&RecordSet, Range<usize>),
        target: &mut Target<'_>,
    ) -> bool {
        let json_bytes_max = plan.spec.event_bytes_max.saturating_sub(plan.spec.topic_bytes_max);
        let mut payload = |free: &mut [u8], _: &mut HourCache| builder.write(set, rows.clone(), free, json_bytes_max);
        let buffer = &mut target.buffer[target.used..];
        let bytes = frame(plan, &set.row(rows.start), self.priority | FLAG_ROW, &mut self.cache, buffer, &mut payload);
        target.used += bytes.unwrap_or(0);
        bytes.is_some()
    }

    /// `payload` writes to the start of a buffer and returns the length, or `None` if the buffer is too small.
    #[inline(always)]
    fn write(
        &mut self,
        plan: &Plan,
        record: &impl Record,
        flags: u8,
        target: &mut Target<'_>,
        payload: impl Fn(&RowBuilder, &mut [u8], &mut HourCache) -> Option<usize>,
    ) -> bool {
        let (head, mut payload) =
            (self.priority | flags, |buffer: &mut [u8], cache: &mut HourCache| payload(&self.row, buffer, cache));
        if let Some(bytes) = frame(plan, record, head, &mut self.cache, &mut target.buffer[target.used..], &mut payload)
        {
            target.used += bytes;
            return true;
        }
        std::hint::cold_path();
        self.pending_bytes = frame(plan, record, head, &mut self.cache, &mut self.spill, &mut payload).unwrap_or(0);
        self.has_pending()
    }

    /// Moves the pending frame to `target`. Returns `false` if it does not fit.
    #[inline]
    pub(crate) fn flush(&mut self, target: &mut Target<'_>) -> bool {
        if self.has_pending() {
            let Some(free) = target.buffer[target.used..].get_mut(..self.pending_bytes) else { return false };
            free.copy_from_slice(&self.spill[..self.pending_bytes]);
            target.used += std::mem::take(&mut self.pending_bytes);
        }
        true
    }

    /// Removes the pending frame, and returns its topic and its JSON payload.
    pub(crate) fn take_pending(&mut self) -> Option<(&[u8], &[u8])> {
        let (topic, payload) = events(&self.spill[..std::mem::take(&mut self.pending_bytes)]).next()?;
        let (start, mut length) = (FRAME_HEADER_BYTES + topic.len(), payload.len());
        if self.spill[LENGTH_BYTES] & FLAG_ROW != 0 {
            length = self.row.row()?.print(&mut self.spill[start..], &mut self.cache)?;
        }
        Some((&self.spill[FRAME_HEADER_BYTES..start], &self.spill[start..][..length]))
    }
}

/// Writes a frame to the start of `buffer`. Returns its size, or `None` if it exceeds the buffer or the limit.
#[inline(always)]
fn frame(
    plan: &Plan,
    record: &impl Record,
    head: u8,
    cache: &mut HourCache,
    buffer: &mut [u8],
    payload: &mut impl FnMut(&mut [u8], &mut HourCache) -> Option<usize>,
) -> Option<usize> {
    let (header, body) = buffer.split_first_chunk_mut::<FRAME_HEADER_BYTES>()?;
    let topic_bytes = plan.topic.render(record, body, cache)?;
    let event_bytes = topic_bytes + payload(&mut body[topic_bytes..], cache)?;
    header[..LENGTH_BYTES].copy_from_slice(&((HEADER_BYTES + event_bytes) as u32).to_be_bytes());
    header[LENGTH_BYTES] = head;
    header[LENGTH_BYTES + 1..].copy_from_slice(&(topic_bytes as u16).to_be_bytes());
    (event_bytes <= plan.spec.event_bytes_max).then_some(FRAME_HEADER_BYTES + event_bytes)
}

/// Returns the topic and the payload of each frame that a [`Processor`](crate::Processor) has written.
pub fn events(mut frames: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    std::iter::from_fn(move || {
        let (&[a, b, c, d, _, e, f], body) = frames.split_first_chunk::<FRAME_HEADER_BYTES>()?;
        let event;
        (event, frames) = body.split_at(u32::from_be_bytes([a, b, c, d]) as usize - HEADER_BYTES);
        Some(event.split_at(u16::from_be_bytes([e, f]).into()))
    })
}
