//! Counts, per topic, the live events that were dropped because the queue to the delivery agent was full. The counts
//! are used to notify the affected subscribers.
//!
//! - **Threads**: a worker does the counting, and sends the counts with its next batch, ahead of that batch's events.
//! - **Overload**: all memory is preallocated. Events whose topics do not fit share a single count.

/// Capacity for the counts and topics of one batch, in bytes.
pub(crate) const MISSED_BYTES: usize = 16 << 10;
/// Size of the hash table that locates a topic's entry. After a collision, the topic simply gets a second entry.
const SLOTS: usize = 256;
const COUNT_BYTES: usize = 4;
const HEAD_BYTES: usize = COUNT_BYTES + 2;

#[derive(Debug)]
pub struct Missed {
    /// Consecutive entries, each consisting of a u32 count, a u16 length and the topic.
    entries: Vec<u8>,
    /// The byte offset of an entry, indexed by topic hash.
    slots: Box<[u16; SLOTS]>,
    /// Number of events whose topics did not fit.
    others: u64,
}

impl Default for Missed {
    fn default() -> Self {
        Self { entries: Vec::with_capacity(MISSED_BYTES), slots: Box::new([0; SLOTS]), others: 0 }
    }
}

impl Missed {
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty() && self.others == 0
    }

    pub fn clear(&mut self) {
        self.entries.clear();
        self.others = 0;
    }

    #[cold]
    pub fn add(&mut self, topic: &[u8]) {
        let hash = topic.iter().fold(0usize, |hash, byte| hash.wrapping_mul(31) ^ usize::from(*byte));
        let slot = &mut self.slots[(hash ^ hash >> 8) % SLOTS];
        let known = self.entries.get_mut(usize::from(*slot)..).and_then(|entry| entry.split_first_chunk_mut());
        if let Some((count, rest)) = known
            && entry_topic(rest).is_some_and(|(known, _)| known == topic)
            && let Some(more) = u32::from_be_bytes(*count).checked_add(1)
        {
            *count = more.to_be_bytes();
        } else if self.entries.len() + HEAD_BYTES + topic.len() <= MISSED_BYTES {
            *slot = self.entries.len() as u16;
            self.entries.extend_from_slice(&1u32.to_be_bytes());
            self.entries.extend_from_slice(&(topic.len() as u16).to_be_bytes());
            self.entries.extend_from_slice(topic);
        } else {
            self.others += 1;
        }
    }

    /// Iterates over the topics and their counts. A topic may appear more than once.
    pub fn topics(&self) -> impl Iterator<Item = (&[u8], u64)> {
        let mut rest = &self.entries[..];
        std::iter::from_fn(move || {
            let (count, after) = rest.split_first_chunk()?;
            let (topic, after) = entry_topic(after)?;
            rest = after;
            Some((topic, u32::from_be_bytes(*count).into()))
        })
    }

    /// Returns the number of events whose topics were not recorded.
    pub const fn others(&self) -> u64 {
        self.others
    }
}

/// Parses an entry's topic from the bytes after its count. Returns the topic and the remaining bytes.
fn entry_topic(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = bytes.split_first_chunk()?;
    rest.split_at_checked(u16::from_be_bytes(*length).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_event_is_counted_once_whatever_its_topic() {
        let mut missed = Missed::default();
        for round in 0..3u32 {
            let mut expected = std::collections::BTreeMap::<Vec<u8>, u64>::new();
            for number in 0..50_000u32 {
                // Mix a few frequent topics with more rare ones than fit.
                let topic =
                    if number % 3 == 0 { format!("rare/{round}/{number}") } else { format!("often/{}", number % 7) };
                missed.add(topic.as_bytes());
                *expected.entry(topic.into_bytes()).or_default() += 1;
            }
            let counted: u64 = missed.topics().map(|(_, count)| count).sum();
            assert_eq!(counted + missed.others(), 50_000);
            assert!(missed.others() > 0 && missed.entries.capacity() == MISSED_BYTES);
            let mut by_topic = std::collections::BTreeMap::<Vec<u8>, u64>::new();
            missed.topics().for_each(|(topic, count)| *by_topic.entry(topic.to_vec()).or_default() += count);
            assert!(by_topic.iter().all(|(topic, count)| expected[topic] >= *count));
            missed.clear();
            assert!(missed.is_empty());
        }
        (0..5).for_each(|_| missed.add(b"a"));
        assert_eq!(missed.topics().collect::<Vec<_>>(), [(&b"a"[..], 5)]);
    }
}
