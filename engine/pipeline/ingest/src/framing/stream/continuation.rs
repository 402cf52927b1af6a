//! Remembers a connection's last syslog header, for the lines that continue its message, such as a stack trace.

use eventstream_core::memory::off_data_path;
use eventstream_decode::{INHERITED_BYTES_MAX, has_priority, starts_message};
use serde::{Deserialize, Serialize};

/// The start of the last line that had a priority. It is copied only if a line without one may follow.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct LastHeader(Vec<u8>);

impl LastHeader {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the start of the message that `line` continues, if it does. `after` is the stream after the line.
    #[inline]
    pub(super) fn continued_by(&mut self, line: &[u8], after: &[u8], is_syslog_line: bool) -> Option<&[u8]> {
        if !is_syslog_line {
            self.0.clear();
            return None;
        }
        if !starts_message(line) {
            return Some(&self.0[..]).filter(|start| !start.is_empty());
        }
        if !has_priority(after) {
            self.0.clear();
            if self.0.capacity() < INHERITED_BYTES_MAX {
                off_data_path(|| self.0.reserve_exact(INHERITED_BYTES_MAX));
            }
            self.0.extend_from_slice(&line[..line.len().min(INHERITED_BYTES_MAX)]);
        }
        None
    }
}
