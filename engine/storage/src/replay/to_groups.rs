//! Dead letters of consumer groups go back to their groups. As events they would be duplicates of their own records in the event log.
//!
//! A letter that its group does not take goes the way of the others: its record may be gone, and with it the id that would make it a
//! duplicate. If it is one all the same, it stays held. So does one of a replicated topic, which all groups would get again.

use eventstream_core::acks::REPLAY;
use eventstream_core::frame::Class;

use super::super::consumer_letters::{Answer, ConsumerLetterReceiver, Returned, ReturnedLetter};
use super::{Next, Removal, Replayer};

/// The group of a letter, and what its record in the event log is found by.
pub(super) struct ToGroup {
    pub name: String,
    pub class: Class,
    pub arrival_ns: u64,
}

impl Replayer {
    /// Hands a letter of a group back to it. Returns what is to go in as an event.
    pub(super) fn give_to_group(&mut self, mut next: Next, consumers: Option<&ConsumerLetterReceiver>) -> Option<Next> {
        let (Some(ToGroup { name, class, arrival_ns }), Some(consumers)) = (next.group.take(), consumers) else {
            return Some(next);
        };
        let letter = ReturnedLetter { number: next.number, class, group: name, arrival_ns, frame: next.frame };
        match consumers.give_back(letter) {
            Ok(()) => None,
            Err(letter) => self.event_of(letter),
        }
    }

    /// Takes note of what groups have taken. Returns how many letters that was.
    pub(super) fn hear_groups(&mut self, consumers: Option<&ConsumerLetterReceiver>) -> usize {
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

    fn event_of(&mut self, letter: ReturnedLetter) -> Option<Next> {
        let ReturnedLetter { number, frame, .. } = letter;
        // It was parsed before.
        let _ = self.source.parser.datagram(&frame, &mut self.parsed);
        let parsed = self.parsed.first().copied()?;
        Some(Next { parsed, number, connection: REPLAY, frame, group: None })
    }
}
