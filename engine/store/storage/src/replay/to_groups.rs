//! Replays a consumer group's dead letters directly to the group. If they were replayed as ordinary events,
//! deduplication would drop them, because the events are already in the event log.
//!
//! If the group does not accept a dead letter, it is replayed as an ordinary event after all, because both its log
//! record and its id may have expired. If that event is still a duplicate, the dead letter stays in the queue. A dead
//! letter from a replicated topic also stays in the queue, because replaying it as an event would deliver it to every
//! group again.

use eventstream_core::acks::REPLAY;
use eventstream_core::frame::Class;

use super::super::consumer_letters::{Answer, ConsumerLetterReceiver, Returned, ReturnedLetter};
use super::{PreparedLetter, Removal, Replayer};

/// A dead letter's consumer group, and the fields that locate its record in the event log.
pub(super) struct ToGroup {
    pub name: String,
    pub class: Class,
    pub arrival_ns: u64,
}

impl Replayer {
    /// Sends a dead letter back to its consumer group, if it has one. Otherwise returns it to be replayed as an event.
    pub(super) fn give_to_group(
        &mut self,
        mut next: PreparedLetter,
        consumers: Option<&ConsumerLetterReceiver>,
    ) -> Option<PreparedLetter> {
        let (Some(ToGroup { name, class, arrival_ns }), Some(consumers)) = (next.group.take(), consumers) else {
            return Some(next);
        };
        let letter = ReturnedLetter { number: next.number, class, group: name, arrival_ns, frame: next.frame };
        match consumers.give_back(letter) {
            Ok(()) => None,
            Err(letter) => self.event_of(letter),
        }
    }

    /// Processes the consumer groups' responses. Returns the number of responses processed.
    pub(super) fn process_group_responses(&mut self, consumers: Option<&ConsumerLetterReceiver>) -> usize {
        let mut count = 0;
        while let Some(answer) = consumers.and_then(ConsumerLetterReceiver::take_answer) {
            count += 1;
            match answer {
                Answer::Returned(Returned::Taken(number)) => {
                    let Some((was, _)) = self.was(number) else { continue };
                    self.removals.push_back(Removal { was, after: None });
                    self.status.replayed += 1;
                    self.status.returned += 1;
                    self.end(number);
                }
                Answer::Kept(number) => {
                    self.status.kept += 1;
                    self.end(number);
                }
                Answer::Returned(Returned::Refused(letter)) => {
                    let next = self.event_of(letter);
                    self.refused.extend(next);
                }
            }
        }
        count
    }

    fn event_of(&mut self, letter: ReturnedLetter) -> Option<PreparedLetter> {
        let ReturnedLetter { number, frame, .. } = letter;
        // This cannot fail, because the frame has been parsed before.
        let _ = self.source.parser.datagram(&frame, &mut self.parsed);
        let parsed = self.parsed.first().copied()?;
        Some(PreparedLetter { parsed, number, connection: REPLAY, frame, group: None })
    }
}
