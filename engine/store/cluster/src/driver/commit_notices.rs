//! Delays the messages that only tell a follower of a new commit index.
//!
//! With a client that waits for each ack, these notices and their responses are half of all messages. The next entry
//! carries the commit index too, so a notice that it overtakes is not sent at all. Raft tolerates delayed and lost
//! messages, so this affects only when followers apply an entry.

use std::time::{Duration, Instant};

use raft::eraftpb::{Message, MessageType};

/// Long enough for a client's next event to reach the leader.
const DELAY: Duration = Duration::from_millis(1);

/// At most one notice for each follower.
#[derive(Default)]
pub(crate) struct CommitNotices {
    waiting: Vec<(Instant, Message)>,
}

impl CommitNotices {
    /// Returns `message` if it must be sent now.
    pub fn filter(&mut self, message: Message, now: Instant) -> Option<Message> {
        if message.get_msg_type() != MessageType::MsgAppend {
            return Some(message);
        }
        let earlier = self.waiting.iter().position(|(_, notice)| notice.to == message.to);
        let due = earlier.map_or(now + DELAY, |index| self.waiting.swap_remove(index).0);
        if !message.entries.is_empty() {
            return Some(message);
        }
        self.waiting.push((due, message));
        None
    }

    pub fn next_due(&self) -> Option<Instant> {
        self.waiting.iter().map(|(due, _)| *due).min()
    }

    /// Takes the notices that are due at `now`, or all of them.
    pub fn take_due(&mut self, now: Option<Instant>) -> impl Iterator<Item = Message> {
        self.waiting.extract_if(.., move |(due, _)| now.is_none_or(|now| *due <= now)).map(|(_, notice)| notice)
    }
}

#[cfg(test)]
mod tests {
    use raft::eraftpb::Entry;

    use super::*;

    fn append(to: u64, commit: u64, entry_count: usize) -> Message {
        let mut message =
            Message { to, commit, entries: vec![Entry::default(); entry_count].into(), ..Message::default() };
        message.set_msg_type(MessageType::MsgAppend);
        message
    }

    #[test]
    fn a_notice_is_sent_in_time_unless_an_entry_overtakes_it() {
        let (mut notices, start) = (CommitNotices::default(), Instant::now());
        assert_eq!([2, 3].map(|to| notices.filter(append(to, 7, 0), start)), [None, None]);
        assert_eq!(notices.filter(append(2, 7, 1), start), Some(append(2, 7, 1)));
        assert_eq!(notices.filter(append(3, 8, 0), start + DELAY / 2), None);
        assert_eq!(notices.take_due(Some(start + DELAY / 2)).count(), 0);
        assert_eq!(Vec::from_iter(notices.take_due(Some(start + DELAY))), [append(3, 8, 0)]);
        assert_eq!(notices.next_due(), None);
    }
}
