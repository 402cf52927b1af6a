//! Remembers which windows of each summary have rows in this run, so that a row can show whether it is the first.
//!
//! - **Thread**: `summaries`.

use std::collections::{BTreeMap, HashMap};

use eventstream_record::Window;
use eventstream_record::time::{DAY_SECONDS, SECOND_NS};

/// Time for which a window is remembered. Flows count in late rows for only a day.
const KEPT_NS: i64 = 2 * DAY_SECONDS * SECOND_NS;

#[derive(Default)]
pub(super) struct Published {
    /// For each summary's topic, the starts and ends of disjoint periods with rows.
    periods: HashMap<String, BTreeMap<i64, i64>>,
}

impl Published {
    /// Records that a window has rows. Returns whether it has had some before in this run.
    pub(super) fn insert(&mut self, topic: String, window: Window) -> bool {
        let periods = self.periods.entry(topic).or_default();
        let mut had_rows = false;
        let mut merged = window.start_ns..window.end_ns;
        while let Some((&start_ns, &end_ns)) = periods.range(..=merged.end).next_back()
            && end_ns >= merged.start
        {
            had_rows |= start_ns < window.end_ns && window.start_ns < end_ns;
            merged = merged.start.min(start_ns)..merged.end.max(end_ns);
            periods.remove(&start_ns);
        }
        periods.insert(merged.start, merged.end);
        while let Some(oldest) = periods.first_entry().filter(|it| *it.get() < window.start_ns - KEPT_NS) {
            oldest.remove();
        }
        had_rows
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_windows_first_rows_are_new() {
        let mut published = Published::default();
        for (case, topic, start_ns, had_rows) in [
            ("the first window of this run", "a", 50, false),
            ("a late row", "a", 20, false),
            ("its second late row", "a", 20, true),
            ("another summary", "b", 20, false),
            ("the window before the first", "a", 40, false),
            ("the gap between two periods", "a", 30, false),
            ("a window of the merged period", "a", 50, true),
        ] {
            let window = Window { start_ns, end_ns: start_ns + 10, is_partial: true };
            assert_eq!(published.insert(topic.to_owned(), window), had_rows, "{case}");
        }
    }
}
