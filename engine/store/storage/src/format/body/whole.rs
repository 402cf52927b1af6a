//! Divides the payloads that are not in the columns into frames by their topic, so that a search for one topic
//! decompresses only its frame.

use std::ops::Range;

use eventstream_record::columns::{ColumnReader, Cursor, FRAMED_BYTES_MIN, frame_bytes};

use super::{DECODED_BYTES_MAX, Lists};

/// Size of the payloads per topic below which a search spends its time on the list of topics, so that frames do not pay.
const TOPIC_BYTES_MIN: usize = 512;

/// Returns whether payloads are text. A sample of binary data has many of the lowest control characters.
pub(crate) fn is_text(payloads: &[u8]) -> bool {
    payloads.iter().take(4096).filter(|byte| **byte < b'\t').count() < 64
}

/// Returns whether frames would help the searches of a block that has these payloads and templates.
pub(super) fn suits_frames(payloads: &[u8], template_count: usize) -> bool {
    payloads.len() >= FRAMED_BYTES_MIN
        && (2..=payloads.len() / TOPIC_BYTES_MIN).contains(&template_count)
        && is_text(payloads)
}

/// Returns the lists that replace `payloads`: the frame of each template, and then the frames. `keys` has the template
/// of each payload, and `order` all templates, sorted by their topics, since hosts with similar names log similar lines.
/// Returns `None` if there would be only one frame.
pub(super) fn divide(lists: &Lists, keys: &[u64], order: &[u64]) -> Option<Vec<Vec<u8>>> {
    let mut lengths = Cursor::new(&lists.lengths);
    let lengths: Vec<_> = keys.iter().map(|_| Some(lengths.number()? as usize)).collect::<Option<_>>()?;
    let mut template_bytes = vec![0; order.len()];
    keys.iter().zip(&lengths).for_each(|(key, length)| template_bytes[*key as usize] += length);
    let full_bytes = frame_bytes(lists.payloads.len(), keys.len());
    let mut sizes = vec![0];
    let mut placement = vec![0; order.len()];
    for &key in order {
        let bytes = template_bytes[key as usize];
        // A busy topic gets a frame of its own, so that its neighbors need not read it.
        if bytes > 0 && sizes.last().is_some_and(|filled| *filled > 0 && filled + bytes > full_bytes) {
            sizes.push(0);
        }
        *sizes.last_mut()? += bytes;
        placement[key as usize] = u8::try_from(sizes.len() - 1).ok()?;
    }
    (2..=usize::from(u8::MAX) - Lists::FIRST_FRAME).contains(&sizes.len()).then_some(())?;
    let mut frames = Vec::from_iter(sizes.into_iter().map(Vec::with_capacity));
    let mut rest = &lists.payloads[..];
    for (key, length) in keys.iter().zip(lengths) {
        frames[usize::from(placement[*key as usize])].extend_from_slice(rest.split_off(..length)?);
    }
    frames.insert(0, placement);
    Some(frames)
}

/// The frames of the block that is being read. Each method that returns `None` has found the block to be malformed.
#[derive(Default)]
pub(super) struct Frames {
    /// The frame of each template.
    placement: Vec<u8>,
    /// The location of each frame among all payloads. It is emptied when the frame is loaded.
    missing: Vec<Range<usize>>,
    buffer: Vec<u8>,
}

impl Frames {
    /// Moves the `ranges` of the rows' payloads to their frames, and returns the size of all frames.
    pub(super) fn locate(
        &mut self,
        reader: &mut ColumnReader,
        keys: &[u32],
        ranges: &mut [Range<u32>],
    ) -> Option<usize> {
        reader.list(Lists::PLACEMENT, &mut self.placement, keys.len())?;
        self.missing.clear();
        self.missing.resize(reader.list_count().checked_sub(Lists::FIRST_FRAME)?, 0..0);
        for (key, range) in keys.iter().zip(&*ranges) {
            self.missing.get_mut(usize::from(*self.placement.get(*key as usize)?))?.end += range.len();
        }
        let mut end = 0;
        for frame in &mut self.missing {
            *frame = end..end + frame.end;
            end = frame.end;
        }
        let mut next = Vec::from_iter(self.missing.iter().map(|frame| frame.start as u32));
        for (key, range) in keys.iter().zip(ranges) {
            let start = &mut next[usize::from(self.placement[*key as usize])];
            *range = *start..*start + range.len() as u32;
            *start = range.end;
        }
        (end <= DECODED_BYTES_MAX).then_some(end)
    }

    /// Decompresses the frame of a template to its place in `payloads`, unless that has been done.
    #[inline]
    pub(super) fn load(&mut self, reader: &mut ColumnReader, key: usize, payloads: &mut [u8]) -> Option<()> {
        let index = usize::from(*self.placement.get(key)?);
        let frame = self.missing.get_mut(index)?;
        if frame.start < frame.end {
            reader.list(Lists::FIRST_FRAME + index, &mut self.buffer, frame.len())?;
            (self.buffer.len() == frame.len()).then_some(())?;
            payloads[std::mem::take(frame)].copy_from_slice(&self.buffer);
        }
        Some(())
    }

    pub(super) fn buffer_bytes(&self) -> usize {
        self.placement.capacity() + self.buffer.capacity()
    }
}
