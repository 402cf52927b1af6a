//! A queue of tagged frames in one buffer, which is allocated once and becomes resident only as far as it is used.

/// Size of the length and the tag that precede each frame.
pub(super) const PREFIX_BYTES: usize = 8;

#[derive(Default)]
pub(super) struct FrameQueue {
    bytes: Vec<u8>,
    /// Position of the first frame that has not been taken.
    front: usize,
}

impl FrameQueue {
    pub fn with_capacity(bytes: usize) -> Self {
        Self { bytes: Vec::with_capacity(bytes), front: 0 }
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.front == self.bytes.len()
    }

    #[inline]
    pub fn first_tag(&self) -> Option<u32> {
        frame_at(&self.bytes, self.front).map(|(tag, _)| tag)
    }

    /// Returns the position of the next frame to be pushed.
    #[inline]
    pub fn end(&self) -> usize {
        self.bytes.len()
    }

    /// Appends the frame that consists of `parts`. The caller has reserved the space.
    #[inline(always)]
    pub fn push<const N: usize>(&mut self, tag: u32, parts: [&[u8]; N]) {
        let length: usize = parts.iter().map(|part| part.len()).sum();
        debug_assert!(self.end() + PREFIX_BYTES + length <= self.bytes.capacity(), "the space was not reserved");
        self.bytes.extend_from_slice(&(u64::from(tag) << 32 | length as u64).to_ne_bytes());
        for part in parts {
            self.bytes.extend_from_slice(part);
        }
    }

    /// Takes the first frame if `is_wanted` accepts its tag. Only [`truncate`](Self::truncate) frees its space.
    #[inline]
    pub fn take_if(&mut self, is_wanted: impl FnOnce(u32) -> bool) -> Option<(u32, &[u8])> {
        let (tag, frame) = frame_at(&self.bytes, self.front).filter(|(tag, _)| is_wanted(*tag))?;
        self.front += PREFIX_BYTES + frame.len();
        Some((tag, frame))
    }

    pub fn since(&self, mut position: usize) -> impl Iterator<Item = (u32, &[u8])> {
        std::iter::from_fn(move || {
            frame_at(&self.bytes, position).inspect(|(_, frame)| position += PREFIX_BYTES + frame.len())
        })
    }

    #[inline]
    pub fn truncate(&mut self, position: usize) {
        self.bytes.truncate(position);
        self.front = self.front.min(position);
    }
}

#[inline]
fn frame_at(bytes: &[u8], position: usize) -> Option<(u32, &[u8])> {
    let (prefix, rest) = bytes.get(position..)?.split_first_chunk()?;
    let prefix = u64::from_ne_bytes(*prefix);
    Some(((prefix >> 32) as u32, rest.get(..prefix as u32 as usize)?))
}
