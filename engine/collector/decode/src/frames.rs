//! Writes kept records as frames of the wire protocol.
//!
//! - **Overload**: a frame that does not fit into the caller's buffer waits here. There is space for one.

use eventstream_protocol::{HEADER_BYTES, LENGTH_BYTES};
use eventstream_record::scalars::HourCache;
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
    cache: HourCache,
    spill: Box<[u8]>,
    /// Size of the frame that is waiting in `spill`, or zero.
    pending_bytes: usize,
}

impl FrameWriter {
    pub(crate) fn new(event_bytes_max: usize) -> Self {
        let spill = vec![0; FRAME_HEADER_BYTES + event_bytes_max + SLACK_BYTES].into();
        Self { priority: 0, cache: HourCache::default(), spill, pending_bytes: 0 }
    }

    pub(crate) fn pending_bytes(&self) -> usize {
        self.pending_bytes
    }

    #[inline(always)]
    pub(crate) fn has_pending(&self) -> bool {
        self.pending_bytes > 0
    }

    /// Appends a frame to `target`, or else keeps it pending. Returns `false` if the event is too large.
    ///
    /// `payload` writes to the start of a buffer and returns the length, or `None` if the buffer is too small.
    #[inline(always)]
    pub(crate) fn write(
        &mut self,
        plan: &Plan,
        record: &impl Record,
        target: &mut Target<'_>,
        mut payload: impl FnMut(&mut [u8], &mut HourCache) -> Option<usize>,
    ) -> bool {
        if let Some(bytes) =
            frame(plan, record, self.priority, &mut self.cache, &mut target.buffer[target.used..], &mut payload)
        {
            target.used += bytes;
            return true;
        }
        std::hint::cold_path();
        self.pending_bytes =
            frame(plan, record, self.priority, &mut self.cache, &mut self.spill, &mut payload).unwrap_or(0);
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

    /// Removes the pending frame, and returns its topic and payload.
    pub(crate) fn take_pending(&mut self) -> Option<(&[u8], &[u8])> {
        events(&self.spill[..std::mem::take(&mut self.pending_bytes)]).next()
    }
}

/// Writes a frame to the start of `buffer`. Returns its size, or `None` if it exceeds the buffer or the limit.
#[inline(always)]
fn frame(
    plan: &Plan,
    record: &impl Record,
    priority: u8,
    cache: &mut HourCache,
    buffer: &mut [u8],
    payload: &mut impl FnMut(&mut [u8], &mut HourCache) -> Option<usize>,
) -> Option<usize> {
    let (header, body) = buffer.split_first_chunk_mut::<FRAME_HEADER_BYTES>()?;
    let topic_bytes = plan.topic.render(record, body, cache)?;
    let event_bytes = topic_bytes + payload(&mut body[topic_bytes..], cache)?;
    header[..LENGTH_BYTES].copy_from_slice(&((HEADER_BYTES + event_bytes) as u32).to_be_bytes());
    header[LENGTH_BYTES] = priority;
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
