//! Remembers the windows in which each key has met an alert's condition, because late flows complete them in any order.
//!
//! - **Overload**: the keys that have not matched for the longest time are forgotten, and so are a key's oldest runs.

use std::collections::HashMap;
use std::ops::Range;

use eventstream_record::Window;

/// Number of keys in one generation.
const KEYS_MAX: usize = 10_000;
const RUNS_PER_KEY_MAX: usize = 16;

/// The runs of adjacent windows by key, in two generations.
#[derive(Clone, Default)]
pub(super) struct Runs {
    recent: HashMap<String, Vec<Range<i64>>>,
    older: HashMap<String, Vec<Range<i64>>>,
}

impl Runs {
    /// Adds a window, and returns the length of its run in nanoseconds. Returns `None` if it has matched before.
    pub fn add(&mut self, key: &str, window: Window) -> Option<i64> {
        if self.recent.len() >= KEYS_MAX {
            self.older = std::mem::take(&mut self.recent);
        }
        let runs = self.recent.entry(key.to_owned()).or_insert_with(|| self.older.remove(key).unwrap_or_default());
        if runs.iter().any(|run| run.contains(&window.start_ns)) {
            return None;
        }
        let adjacent = runs.extract_if(.., |run| run.end == window.start_ns || run.start == window.end_ns);
        let joined = adjacent.fold(window.start_ns..window.end_ns, |a, b| a.start.min(b.start)..a.end.max(b.end));
        runs.truncate(RUNS_PER_KEY_MAX - 1);
        runs.insert(0, joined.clone());
        Some(joined.end - joined.start)
    }
}
