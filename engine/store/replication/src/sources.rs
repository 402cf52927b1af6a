//! The users, transports and senders of the events in a forwarded batch. They travel beside its frames, in a field that a leader
//! of 0.6.0 ignores.
//!
//! ```text
//!   for each run with the same source:  u32 index of its first event × 4 + two flags │ u16 node │ u64 user tag │ 18 sender
//! ```
//!
//! Integers are big-endian. Events before the first run have the default source. Of an event without an id, only the
//! sender matters.

use std::num::NonZeroU16;

use bytes::Bytes;
use eventstream_core::memory::Peer;
use eventstream_core::user::UserTag;

const RUN_BYTES: usize = size_of::<u32>() + size_of::<u16>() + UserTag::BYTES + Peer::BYTES;

/// The user, the transport and the sender of an event.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct EventSource {
    pub user: UserTag,
    /// For a datagram, a number that tells the node that has received it from the others.
    pub receiver: Option<NonZeroU16>,
    /// Whether the event is a replayed dead letter, of either queue.
    pub is_replayed: bool,
    /// Whether the forwarding node has seen the same counter in the id of an event that is not replicated.
    pub has_unreplicated: bool,
    /// Only a node that runs an application sends this.
    pub sender: Peer,
}

/// The sources of a batch's events, as runs.
#[derive(Debug, Default)]
pub(crate) struct EventSources {
    /// The index of the first event of each run, in ascending order, and the run's source.
    runs: Vec<(usize, EventSource)>,
}

impl EventSources {
    pub fn last(&self) -> EventSource {
        self.runs.last().map(|(_, last)| *last).unwrap_or_default()
    }

    /// Sets the source of an event. `index` must exceed those of all earlier calls.
    pub fn push(&mut self, index: usize, source: EventSource) {
        if source != self.last() {
            self.runs.push((index, source));
        }
    }

    pub fn get(&self, index: usize) -> EventSource {
        let started = &self.runs[..self.runs.partition_point(|(first, _)| *first <= index)];
        started.last().map(|(_, source)| *source).unwrap_or_default()
    }

    /// Replaces all users with [`UserTag::NONE`].
    pub fn clear_users(&mut self) {
        self.runs.iter_mut().for_each(|(_, source)| source.user = UserTag::NONE);
    }

    pub fn encode(&self) -> Bytes {
        let mut bytes = Vec::with_capacity(self.runs.len() * RUN_BYTES);
        for (first, source) in &self.runs {
            let flags = u32::from(source.has_unreplicated) << 1 | u32::from(source.is_replayed);
            bytes.extend(((*first as u32) << 2 | flags).to_be_bytes());
            bytes.extend(source.receiver.map_or(0, NonZeroU16::get).to_be_bytes());
            bytes.extend(source.user.to_bytes());
            bytes.extend(source.sender.to_bytes());
        }
        bytes.into()
    }

    pub fn decode(bytes: &[u8]) -> Self {
        let run = |&[a, b, c, d, e, f, ref rest @ ..]: &[u8; RUN_BYTES]| {
            let word = u32::from_be_bytes([a, b, c, d]);
            let source = EventSource {
                user: rest.first_chunk().map_or(UserTag::NONE, |user| UserTag::from_bytes(*user)),
                receiver: NonZeroU16::new(u16::from_be_bytes([e, f])),
                is_replayed: word & 1 != 0,
                has_unreplicated: word & 2 != 0,
                sender: rest.last_chunk().map_or(Peer::NONE, Peer::from_bytes),
            };
            ((word >> 2) as usize, source)
        };
        Self { runs: bytes.as_chunks().0.iter().map(run).collect() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_change_of_the_source_takes_space() {
        let all = [(0, false), (0, true), (0, true), (u64::MAX, false), (1, true), (1, true), (0, false)];
        let all = all.map(|(user, is_datagram)| EventSource {
            user: UserTag(user),
            receiver: NonZeroU16::new(is_datagram.into()),
            is_replayed: user > 1,
            has_unreplicated: user == 1,
            sender: Peer { port: is_datagram.into(), ..Peer::NONE },
        });
        let mut sources = EventSources::default();
        sources.push(0, all[0]);
        assert!(sources.encode().is_empty(), "TCP without users");
        all.iter().enumerate().skip(1).for_each(|(index, source)| sources.push(index, *source));
        assert_eq!(sources.encode().len(), 4 * RUN_BYTES);
        let decoded = EventSources::decode(&sources.encode());
        assert!((0..all.len()).map(|index| decoded.get(index)).eq(all));
    }
}
