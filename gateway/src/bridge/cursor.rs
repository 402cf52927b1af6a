//! Tracks how far a stream has been read, and detects whether other gateways share the consumer group.
//!
//! The engine does not report a group's members. But a group's only member receives every event, so an event that is
//! in the log and was not delivered here has gone to another member.
//!
//! - **Thread**: the reader thread.

use eventstream_client::EventRef;

use crate::positions::{LogPosition, PositionSet, position};

#[derive(Default)]
pub struct Cursor {
    /// The highest position that the bridge's subscription has delivered.
    delivered: Option<LogPosition>,
    /// The same for the current connection, which starts with the unacknowledged events.
    reached: Option<LogPosition>,
    /// The highest position that was read ahead.
    read_ahead: Option<LogPosition>,
    /// The highest position that the current second member has received.
    reserved: Option<LogPosition>,
    /// The events from scans that the subscription has not delivered yet.
    scanned: PositionSet,
    /// The latest first deliveries to this gateway. Redeliveries have gaps where events were acked.
    recent: PositionSet,
    /// The latest position that is known to have gone to another member.
    foreign: Option<LogPosition>,
}

impl Cursor {
    /// Records deliveries to the bridge's subscription or, if they `are_reserved`, to the second member.
    pub fn note_delivered(&mut self, events: &[EventRef<'_>], are_reserved: bool, recent_max: usize) {
        let positions = PositionSet::of(events);
        self.scanned.remove_all(&positions);
        if are_reserved {
            self.reserved = self.reserved.max(positions.last());
            self.read_ahead = self.read_ahead.max(self.reserved);
        } else {
            self.reached = self.reached.max(positions.last());
            self.delivered = self.delivered.max(self.reached);
        }
        let (first, last) = (events.iter().filter(|event| event.delivery_count <= 1), self.recent.last());
        self.recent.insert_all(&first.copied().map(position).filter(|it| Some(*it) > last).collect());
        self.recent.keep_last(recent_max as u64);
    }

    pub fn note_scanned(&mut self, positions: &PositionSet) {
        self.scanned.insert_all(positions);
        self.read_ahead = self.read_ahead.max(positions.last());
    }

    /// Checks an event from a scan. Returns whether it lies beyond the events that the group has delivered.
    pub fn check(&mut self, position: LogPosition) -> bool {
        let is_beyond = Some(position) > self.delivered.max(self.reserved);
        let is_recent = || (self.recent.first()..self.recent.last()).contains(&Some(position));
        if !is_beyond && is_recent() && !self.recent.contains(position) {
            self.foreign = Some(position);
        }
        is_beyond
    }

    /// Returns the number of scanned events that the subscription has passed since the last call.
    pub fn take_passed_count(&mut self) -> u64 {
        let mut count = 0;
        while let Some(position) = self.scanned.first().filter(|first| Some(*first) < self.reached) {
            self.scanned.remove(position);
            (self.foreign, count) = (self.delivered, count + 1);
        }
        count
    }

    pub fn is_shared(&self) -> bool {
        self.foreign.is_some() && self.recent.first().is_some_and(|oldest| Some(oldest) < self.foreign)
    }

    /// Returns where a scan starts. It first rereads the recent deliveries, to [`check`](Self::check) them.
    pub fn scan_start(&self) -> Option<LogPosition> {
        let (epoch, offset) = self.delivered.max(self.reserved)?;
        self.recent.first().into_iter().chain([(epoch, offset + 1)]).min()
    }

    pub fn newest(&self) -> Option<LogPosition> {
        self.delivered.max(self.read_ahead)
    }

    pub fn has_caught_up(&self) -> bool {
        self.reached >= self.newest()
    }

    /// Forgets a second member's deliveries, because those that it has not read leave a gap in them.
    pub fn end_pass(&mut self) {
        if self.reserved.take().is_some() {
            self.recent = PositionSet::default();
        }
    }

    /// Forgets the recent deliveries, because events in transit on a lost connection leave a gap in them.
    pub fn note_reconnected(&mut self) {
        self.recent = PositionSet::default();
        self.reached = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::item::tests::item_with;

    fn deliver(cursor: &mut Cursor, offsets: &[u64], delivery_count: u8) {
        let event = |offset: &u64| item_with(*offset, "a", b"", |it| it.event.delivery_count = delivery_count).event;
        cursor.note_delivered(&Vec::from_iter(offsets.iter().map(event)), false, 3);
    }

    #[test]
    fn only_a_gap_between_first_deliveries_shows_another_member() {
        let mut cursor = Cursor::default();
        deliver(&mut cursor, &[0, 2], 2);
        deliver(&mut cursor, &[4, 5, 7], 1);
        assert_eq!(cursor.scan_start(), Some((3, 4)));
        assert_eq!([1, 4, 5, 7, 8].map(|offset| cursor.check((3, offset))), [false, false, false, false, true]);
        assert!(!cursor.is_shared());
        assert!(!cursor.check((3, 6)) && cursor.is_shared());
        deliver(&mut cursor, &[64, 65, 66], 1);
        assert!(!cursor.is_shared(), "the other member may have left");
    }

    #[test]
    fn scanned_events_that_go_to_another_member_are_counted() {
        let mut cursor = Cursor::default();
        cursor.note_scanned(&(1..6).map(|offset| (3, offset)).collect());
        deliver(&mut cursor, &[0, 1], 1);
        assert_eq!((cursor.take_passed_count(), cursor.is_shared()), (0, false));
        deliver(&mut cursor, &[4], 1);
        assert_eq!((cursor.take_passed_count(), cursor.is_shared(), cursor.has_caught_up()), (2, true, false));
    }

    #[test]
    fn the_unread_events_of_a_second_member_are_no_sign_of_another_gateway() {
        let mut cursor = Cursor::default();
        cursor.note_delivered(&[item_with(0, "a", b"", |_| {}).event], true, 3);
        cursor.end_pass();
        deliver(&mut cursor, &[0, 1], 2);
        deliver(&mut cursor, &[2], 1);
        assert!(!cursor.check((3, 1)) && !cursor.is_shared());
    }
}
