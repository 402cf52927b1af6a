//! Keeps a message that comes again and again from filling the log.
//!
//! A message is written at most once a minute. What came meanwhile is held back: the last of them is written when the minute is over, so that
//! the log ends with how things are, with the number of the others.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};
use std::time::{Duration, Instant};

const INTERVAL: Duration = Duration::from_secs(60);
/// Different messages that are remembered. Beyond that, further ones are written each time.
const REMEMBERED_MAX: usize = 4096;

/// Messages of the last minute, by the hash of their text.
#[derive(Default)]
pub struct Repeats {
    hasher: RandomState,
    recent: HashMap<u64, Recent>,
    /// Numbers what is held back, for its order.
    sequence: u64,
}

struct Recent {
    written: Instant,
    held: Option<Held>,
}

struct Held {
    line: String,
    sequence: u64,
    /// Earlier ones with the same text.
    others: u64,
}

impl Repeats {
    /// Whether a line may be written now. Otherwise it is held back. Its text is what it says, without the time.
    pub fn admits(&mut self, text: &str, line: &str, now: Instant) -> bool {
        let key = self.hasher.hash_one(text);
        if let Some(recent) = self.recent.get_mut(&key) {
            let others = recent.held.take().map_or(0, |held| held.others + 1);
            recent.held = Some(Held { line: line.to_owned(), sequence: self.sequence, others });
            self.sequence += 1;
            return false;
        }
        if self.recent.len() < REMEMBERED_MAX {
            self.recent.insert(key, Recent { written: now, held: None });
        }
        true
    }

    /// The lines to write now, in their order, each with the number of others that are left out. Call it every second.
    pub fn due(&mut self, now: Instant) -> Vec<(String, u64)> {
        let mut due = Vec::new();
        self.recent.retain(|_, recent| {
            if now.duration_since(recent.written) < INTERVAL {
                return true;
            }
            recent.written = now;
            let held = recent.held.take();
            let is_held = held.is_some();
            due.extend(held);
            is_held
        });
        in_order(due)
    }

    /// All that is held back, at the end.
    pub fn rest(&mut self) -> Vec<(String, u64)> {
        in_order(self.recent.drain().filter_map(|(_, recent)| recent.held).collect())
    }
}

fn in_order(mut held: Vec<Held>) -> Vec<(String, u64)> {
    held.sort_unstable_by_key(|held| held.sequence);
    held.into_iter().map(|held| (held.line, held.others)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_is_written_once_a_minute_and_the_last_one_says_how_things_are() {
        let (mut repeats, start) = (Repeats::default(), Instant::now());
        let after = |seconds| start + Duration::from_secs(seconds);
        let mut says = |text: &str, seconds: u64| repeats.admits(text, &format!("{seconds} {text}"), after(seconds));
        assert!(says("fails", 0) && says("works", 1));
        assert!(!says("fails", 2) && !says("works", 3) && !says("fails", 4));
        assert_eq!(repeats.due(after(59)), []);
        assert_eq!(repeats.due(after(61)), [("3 works".to_owned(), 0), ("4 fails".to_owned(), 1)]);
        assert!(!repeats.admits("fails", "62 fails", after(62)), "it was written a second ago");
        assert_eq!(repeats.due(after(120)), []);
        assert_eq!(repeats.rest(), [("62 fails".to_owned(), 0)]);
        assert!(repeats.admits("fails", "", after(121)));
        assert_eq!(repeats.due(after(200)), []);
        assert!(repeats.recent.is_empty(), "a message that comes no more is forgotten");
    }

    #[test]
    fn different_messages_without_end_take_no_memory_without_end() {
        let (mut repeats, now) = (Repeats::default(), Instant::now());
        assert!((0..2 * REMEMBERED_MAX).all(|number| repeats.admits(&number.to_string(), "", now)));
        assert_eq!(repeats.recent.len(), REMEMBERED_MAX);
    }
}
