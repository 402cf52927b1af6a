//! Rate-limits repeated log messages.
//!
//! An identical message is written at most once a minute, and duplicates are suppressed. At the end of the minute, the
//! latest duplicate is written along with the number of suppressed messages. This ensures that the last line in the log
//! reflects the current state.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};
use std::time::{Duration, Instant};

const INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of distinct messages to track. Additional messages are not rate-limited.
const REMEMBERED_MAX: usize = 4096;

/// The messages logged in the last minute, keyed by the hash of their text.
#[derive(Default)]
pub(crate) struct Repeats {
    hasher: RandomState,
    recent: HashMap<u64, Recent>,
    /// Next sequence number, used to keep suppressed lines in order.
    sequence: u64,
}

struct Recent {
    written: Instant,
    held: Option<Held>,
}

struct Held {
    line: String,
    sequence: u64,
    /// Number of earlier suppressed lines with the same text.
    others: u64,
}

impl Repeats {
    /// Returns whether `line` may be written now. If not, the line is suppressed until it is due. `text` is the message
    /// without its timestamp, and identifies duplicates.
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

    /// Returns the suppressed lines that are now due, in order. Each is paired with the number of duplicates omitted.
    /// Call this once per second.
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

    /// Returns all held lines. Used at shutdown.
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
    fn a_repeated_message_is_written_once_a_minute_and_the_latest_is_kept() {
        let (mut repeats, start) = (Repeats::default(), Instant::now());
        let after = |seconds| start + Duration::from_secs(seconds);
        let mut admit = |text: &str, seconds: u64| repeats.admits(text, &format!("{seconds} {text}"), after(seconds));
        assert!(admit("fails", 0) && admit("works", 1));
        assert!(!admit("fails", 2) && !admit("works", 3) && !admit("fails", 4));
        assert_eq!(repeats.due(after(59)), []);
        assert_eq!(repeats.due(after(61)), [("3 works".to_owned(), 0), ("4 fails".to_owned(), 1)]);
        assert!(!repeats.admits("fails", "62 fails", after(62)), "it was written a second ago");
        assert_eq!(repeats.due(after(120)), []);
        assert_eq!(repeats.rest(), [("62 fails".to_owned(), 0)]);
        assert!(repeats.admits("fails", "", after(121)));
        assert_eq!(repeats.due(after(200)), []);
        assert!(repeats.recent.is_empty(), "a message that stops repeating is removed");
    }

    #[test]
    fn the_number_of_tracked_messages_is_bounded() {
        let (mut repeats, now) = (Repeats::default(), Instant::now());
        assert!((0..2 * REMEMBERED_MAX).all(|number| repeats.admits(&number.to_string(), "", now)));
        assert_eq!(repeats.recent.len(), REMEMBERED_MAX);
    }
}
