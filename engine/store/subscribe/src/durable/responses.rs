//! Applies the responses of members to their records: `done`, `reject`, `working` and `retry`.

use eventstream_core::runtime::clock::{Nanos, unix_now};
use eventstream_metrics::BridgeReport;
use eventstream_names::pending::{Finished, Key};

use super::cursor::Cursor;
use super::name::Name;
use super::schedule::MS_NS;
use super::table::Table;
use crate::client_request::Response;
use crate::routing::StreamTag;

impl Name {
    /// Returns the cursor that has delivered `offset` to a member, and the tag's share of the offset.
    fn cursor_of(&mut self, key: Key, offset: u64) -> Option<(&mut Cursor, u64)> {
        let member = self.members.iter().find(|member| member.key == key)?;
        let (tag, untagged) = StreamTag::split_offset(offset);
        let cursor = self.cursors.iter_mut().find(|cursor| member.scope.covers(cursor) && member.tag(cursor) == tag)?;
        Some((cursor, offset - untagged))
    }

    fn apply(&mut self, key: Key, response: Response, now: Nanos) -> Option<()> {
        match response {
            Response::Done(offsets) => {
                let tag = |offset: &u64| StreamTag::split_offset(*offset).0;
                for alike in offsets.chunk_by(|one, other| tag(one) == tag(other)) {
                    let Some((cursor, base)) = self.cursor_of(key, alike[0]) else { continue };
                    alike.iter().for_each(|offset| cursor.is_dirty |= cursor.pending.done(key, offset - base));
                }
            }
            Response::Reject { offset, reason } => {
                let (cursor, base) = self.cursor_of(key, offset)?;
                if cursor.pending.reject(key, offset - base) {
                    cursor.rejections.insert(offset - base, reason);
                    cursor.is_dirty = true;
                }
            }
            Response::Retry { offset, delay_ms } => {
                let (cursor, base) = self.cursor_of(key, offset)?;
                let until_ms = unix_now().div_ceil(MS_NS) + u64::from(delay_ms);
                cursor.is_dirty |= cursor.pending.retry(key, offset - base, until_ms);
            }
            Response::Working(offset) => {
                let (cursor, base) = self.cursor_of(key, offset)?;
                cursor.pending.working(key, offset - base, now);
            }
        }
        Some(())
    }
}

impl Table {
    /// Applies a member's response, and restarts its timer in all its streams. Returns `false` if the subscription is not a
    /// member.
    pub fn respond(&mut self, key: Key, response: Response, now: Nanos) -> bool {
        let Some(name) = self.id_of_member(key).and_then(|id| self.wake(id)) else { return false };
        name.apply(key, response, now);
        let finished =
            name.cursors.iter().filter_map(|cursor| cursor.pending.members().finished(key)).reduce(Finished::and);
        name.cursors.iter_mut().for_each(|cursor| cursor.pending.note_progress(key, finished, now));
        true
    }

    /// Keeps a bridge's state. Returns `false` if the subscription is not a member.
    pub fn note_bridge(&mut self, key: Key, report: BridgeReport) -> bool {
        let name = self.id_of_member(key).and_then(|id| self.names.get_mut(&id));
        let member = name.and_then(|name| name.members.iter_mut().find(|member| member.key == key));
        member.map(|member| member.report = Some(report)).is_some()
    }
}
