//! Defines the generated events: their sequence numbers, topics, priorities and ids, and the offsets of these fields in
//! a frame.
//!
//! A [`Mix`] describes the load and is validated once. A [`Stamper`] then produces one datagram at a time by
//! overwriting the variable bytes of a template. Where their features overlap, the output is byte-for-byte identical to
//! that of the in-kernel generator ([`eventstream_steer::blast`]). All fields of an event are derived from its sequence
//! number, so a receiver can verify both generators the same way.
//!
//! Invariant: a duplicate is identical to an earlier event of the same producer, except for its timestamp.

mod content;
mod stamper;

use std::fmt;

use eventstream_core::frame::{FLAG_ID, FLAG_TIME, HEADER_BYTES, LENGTH_BYTES};
use eventstream_steer::blast::{self, EVENT_ID_BYTES, SEQUENCE_BYTES, SHARE_ONE, TOPIC_DIGITS, TOPICS_MAX};

pub use content::Content;
pub use stamper::{Stamped, Stamper, Tally};

/// Number of priority levels.
pub const PRIORITY_COUNT: usize = blast::PRIORITY_COUNT;
/// The largest UDP payload over IPv4.
pub const DATAGRAM_BYTES_MAX: usize = 65_507;

/// Exclusive upper bound for producer numbers. Numbers of 2^63 and above mark malformed datagrams. The bound is half of
/// that, because each additional flow increments the producer number.
const PRODUCER_END: u64 = blast::PRODUCER_MALFORMED / 2;

const FLAGS_AT: usize = LENGTH_BYTES;
const TOPIC_LENGTH_AT: usize = FLAGS_AT + 1;
const ID_AT: usize = LENGTH_BYTES + HEADER_BYTES;
const TIME_BYTES: usize = 8;

/// Describes the events to send. Start from [`Mix::default`], override fields as needed, and validate with
/// [`Mix::layout`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mix {
    /// Payload format. For `pktgen` packets, `frame_bytes` sets the datagram size and the other fields are ignored. For
    /// text, all other fields are ignored.
    pub content: Content,
    pub events_per_datagram: usize,
    /// Frame size, including the length field.
    pub frame_bytes: usize,
    pub topics: u32,
    /// Topic name prefix. Six digits are appended to it.
    pub topic_prefix: String,
    /// Inclusive range of priorities, which are distributed uniformly.
    pub priorities: (u8, u8),
    pub ids: bool,
    pub timestamps: bool,
    /// Fraction of events that are duplicates, in units of 1/10,000.
    pub duplicates: u32,
    /// Fraction of datagrams that are malformed, in units of 1/10,000.
    pub malformed: u32,
    /// Producer number, which forms the first half of each event id. Each additional flow increments it.
    pub producer: u64,
}

impl Default for Mix {
    fn default() -> Self {
        Self {
            content: Content::Frames,
            events_per_datagram: 23,
            frame_bytes: 64,
            topics: 1_000,
            topic_prefix: "load/".to_owned(),
            priorities: (0, 4),
            ids: false,
            timestamps: false,
            duplicates: 0,
            malformed: 0,
            producer: 1,
        }
    }
}

/// Error for an invalid [`Mix`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MixError {
    Events(usize),
    /// The frame is too small. Contains the requested size, and the minimum size needed for the header, id, timestamp,
    /// topic and sequence number.
    FrameBytes(usize, usize),
    DatagramBytes(usize),
    Topics(u32),
    TopicPrefix(String),
    Priorities(u8, u8),
    Share(&'static str, u32),
    DuplicatesWithoutIds,
    Producer(u64),
}

impl fmt::Display for MixError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Events(events) => write!(formatter, "events per datagram {events}: must be at least 1"),
            Self::FrameBytes(bytes, least) => {
                write!(
                    formatter,
                    "a frame size of {bytes} bytes is too small: the header, topic and payload need at least {least}"
                )
            }
            Self::DatagramBytes(bytes) => {
                write!(formatter, "a datagram size of {bytes} bytes exceeds the UDP maximum of {DATAGRAM_BYTES_MAX}")
            }
            Self::Topics(topics) => write!(formatter, "topics {topics}: must be 1 to {TOPICS_MAX}"),
            Self::TopicPrefix(prefix) => {
                write!(
                    formatter,
                    "invalid topic prefix {prefix:?}: must be at most 249 bytes, must not contain NUL, '+' or '#', \
                 and must not start with '$esc/'"
                )
            }
            Self::Priorities(low, high) => {
                write!(formatter, "priorities {low}-{high}: must be within 0-4, lowest first")
            }
            Self::Share(name, share) => {
                write!(formatter, "{name} {share}: must be at most {SHARE_ONE} ten-thousandths")
            }
            Self::DuplicatesWithoutIds => write!(formatter, "duplicates need event ids"),
            Self::Producer(producer) => {
                write!(formatter, "producer {producer}: must be below 2^62")
            }
        }
    }
}

impl std::error::Error for MixError {}

/// A validated [`Mix`], with the offsets of the variable fields in a frame.
#[derive(Clone, Debug)]
pub struct Layout {
    mix: Mix,
    time_at: usize,
    topic_at: usize,
    digits_at: usize,
    sequence_at: usize,
}

impl Mix {
    /// Validates the mix and computes the layout that a [`Stamper`] needs.
    pub fn layout(&self) -> Result<Layout, MixError> {
        if self.content != Content::Frames {
            return self.layout_without_frames();
        }
        let prefix = self.topic_prefix.as_bytes();
        if self.events_per_datagram == 0 {
            return Err(MixError::Events(0));
        }
        if self.topics == 0 || self.topics > TOPICS_MAX {
            return Err(MixError::Topics(self.topics));
        }
        let is_forbidden = |byte: &u8| matches!(byte, 0 | b'+' | b'#');
        if prefix.len() > 249 || prefix.iter().any(is_forbidden) || self.topic_prefix.starts_with("$esc/") {
            return Err(MixError::TopicPrefix(self.topic_prefix.clone()));
        }
        let (low, high) = self.priorities;
        if low > high || usize::from(high) >= PRIORITY_COUNT {
            return Err(MixError::Priorities(low, high));
        }
        for (name, share) in [("duplicates", self.duplicates), ("malformed", self.malformed)] {
            if share > SHARE_ONE {
                return Err(MixError::Share(name, share));
            }
        }
        if self.duplicates > 0 && !self.ids {
            return Err(MixError::DuplicatesWithoutIds);
        }
        if self.producer >= PRODUCER_END {
            return Err(MixError::Producer(self.producer));
        }
        let time_at = ID_AT + if self.ids { EVENT_ID_BYTES as usize } else { 0 };
        let topic_at = time_at + if self.timestamps { TIME_BYTES } else { 0 };
        let digits_at = topic_at + prefix.len();
        let sequence_at = digits_at + TOPIC_DIGITS as usize;
        let least = sequence_at + SEQUENCE_BYTES as usize;
        if self.frame_bytes < least {
            return Err(MixError::FrameBytes(self.frame_bytes, least));
        }
        let datagram_bytes = self.frame_bytes.saturating_mul(self.events_per_datagram);
        if datagram_bytes > DATAGRAM_BYTES_MAX {
            return Err(MixError::DatagramBytes(datagram_bytes));
        }
        Ok(Layout { mix: self.clone(), time_at, topic_at, digits_at, sequence_at })
    }

    fn layout_without_frames(&self) -> Result<Layout, MixError> {
        let frame_bytes = match &self.content {
            Content::Text(text) => text.len(),
            Content::Devices(_) => crate::devices::DATAGRAM_BYTES_MAX,
            Content::Frames | Content::Pktgen => self.frame_bytes,
        };
        let least = self.content.least_bytes();
        if frame_bytes < least {
            return Err(MixError::FrameBytes(frame_bytes, least));
        }
        if frame_bytes > DATAGRAM_BYTES_MAX {
            return Err(MixError::DatagramBytes(frame_bytes));
        }
        let mix = Self { frame_bytes, events_per_datagram: 1, ..self.clone() };
        Ok(Layout { mix, time_at: 0, topic_at: 0, digits_at: 0, sequence_at: 0 })
    }
}

impl Layout {
    pub fn mix(&self) -> &Mix {
        &self.mix
    }

    /// Returns the number of events or records in each datagram.
    pub fn events_per_datagram(&self) -> usize {
        match &self.mix.content {
            Content::Devices(traffic) => traffic.records_per_datagram(),
            _ => self.mix.events_per_datagram,
        }
    }

    /// Returns the size of each datagram, in bytes. For the traffic of devices, this is the maximum.
    pub fn datagram_bytes(&self) -> usize {
        self.mix.events_per_datagram * self.mix.frame_bytes
    }

    /// Returns the topic of the event with this sequence number.
    pub fn topic(&self, sequence: u64) -> String {
        let topic = blast::topic_of(blast::spread(sequence), self.mix.topics);
        format!("{}{topic:06}", self.mix.topic_prefix)
    }

    /// Returns the priority of the event with this sequence number.
    pub fn priority(&self, sequence: u64) -> u8 {
        stamper::priority_within(self.mix.priorities, blast::spread(sequence))
    }

    /// Returns a datagram with only the constant bytes filled in. [`Stamper::stamp`] writes the rest.
    pub fn template(&self) -> Vec<u8> {
        let mut datagram = vec![b'.'; self.datagram_bytes()];
        match &self.mix.content {
            Content::Frames => {}
            Content::Text(text) => return text.clone().into_bytes(),
            Content::Pktgen | Content::Devices(_) => return datagram,
        }
        let prefix = self.mix.topic_prefix.as_bytes();
        for frame in datagram.chunks_exact_mut(self.mix.frame_bytes) {
            let following = (self.mix.frame_bytes - LENGTH_BYTES) as u32;
            let topic_bytes = (prefix.len() + TOPIC_DIGITS as usize) as u16;
            frame[..LENGTH_BYTES].copy_from_slice(&following.to_be_bytes());
            frame[FLAGS_AT] = self.flags();
            frame[TOPIC_LENGTH_AT..ID_AT].copy_from_slice(&topic_bytes.to_be_bytes());
            frame[self.topic_at..self.digits_at].copy_from_slice(prefix);
            frame[self.digits_at..self.sequence_at].fill(b'0');
        }
        datagram
    }

    fn flags(&self) -> u8 {
        (if self.mix.ids { FLAG_ID } else { 0 }) | (if self.mix.timestamps { FLAG_TIME } else { 0 })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_mixes_are_refused_with_the_field() {
        let refused = |change: fn(&mut Mix)| {
            let mut mix = Mix { ids: true, ..Mix::default() };
            change(&mut mix);
            mix.layout().unwrap_err()
        };
        assert_eq!(refused(|mix| mix.events_per_datagram = 0), MixError::Events(0));
        assert_eq!(refused(|mix| mix.frame_bytes = 41), MixError::FrameBytes(41, 42));
        assert_eq!(refused(|mix| mix.events_per_datagram = 1_024), MixError::DatagramBytes(65_536));
        assert_eq!(refused(|mix| mix.topics = 0), MixError::Topics(0));
        assert_eq!(refused(|mix| mix.topics = 1_000_001), MixError::Topics(1_000_001));
        assert_eq!(refused(|mix| mix.topic_prefix = "a/#/".into()), MixError::TopicPrefix("a/#/".into()));
        assert_eq!(refused(|mix| mix.topic_prefix = "$esc/".into()), MixError::TopicPrefix("$esc/".into()));
        assert_eq!(refused(|mix| mix.priorities = (3, 2)), MixError::Priorities(3, 2));
        assert_eq!(refused(|mix| mix.priorities = (0, 5)), MixError::Priorities(0, 5));
        assert_eq!(refused(|mix| mix.malformed = 10_001), MixError::Share("malformed", 10_001));
        assert_eq!(refused(|mix| mix.producer = 1 << 62), MixError::Producer(1 << 62));
        let without_ids = Mix { duplicates: 1, ..Mix::default() };
        assert_eq!(without_ids.layout().unwrap_err(), MixError::DuplicatesWithoutIds);
    }

    #[test]
    fn the_smallest_frames_hold_all_fields() {
        for (ids, timestamps, least) in [(false, false, 26), (true, false, 42), (false, true, 34), (true, true, 50)] {
            let mix = Mix { ids, timestamps, frame_bytes: least, ..Mix::default() };
            assert_eq!(mix.layout().unwrap().template().len(), 23 * least);
            let mix = Mix { frame_bytes: least - 1, ..mix };
            assert_eq!(mix.layout().unwrap_err(), MixError::FrameBytes(least - 1, least));
        }
    }
}
