//! Notices that `framing: auto` has taken a line break within a NUL-delimited message for a delimiter.
//!
//! The mistake shows only after the first line has been published, when the NUL arrives. Waiting for it would delay
//! every sender that uses newlines.

use std::ops::Range;

use memchr::memchr_iter;

use super::splitter::has_priority;

/// Examines the first 255 messages of a connection, so that later ones cost nothing.
#[derive(Debug, Default)]
pub(super) struct SplitCheck {
    message_count: u8,
    has_line: bool,
}

impl SplitCheck {
    #[inline]
    pub(super) fn is_active(&self) -> bool {
        self.message_count < u8::MAX
    }

    /// Returns whether a message shows that an earlier one was split. `framed` includes the message's framing.
    #[cold]
    pub(super) fn finds_split(&mut self, framed: &[u8], payload: Range<usize>) -> bool {
        self.message_count = self.message_count.saturating_add(1);
        let is_delimited = payload.start == 0 && payload.end > 0;
        let ends_message = |at: usize| at + 1 == framed.len() || has_priority(&framed[at + 1..]);
        let is_split = is_delimited && self.has_line && memchr_iter(0, framed).any(ends_message);
        // A NUL directly after the line shows that it was a whole message.
        self.has_line = (self.has_line && framed != b"\0") || (is_delimited && framed.ends_with(b"\n"));
        is_split
    }
}
