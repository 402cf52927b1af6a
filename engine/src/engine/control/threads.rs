//! Whether the data threads turn.

use std::sync::atomic::Ordering;

use super::Control;

impl Control {
    /// Each data thread's name, and a count that grows several times a second. A thread whose count stands still is stuck, mostly in a
    /// handler that does not return. Never waits, even while the engine drains.
    pub fn data_thread_rounds(&self) -> Vec<(&str, u64)> {
        let names = self.0.runner_reports.iter().map(|(report, _)| report.name.as_str());
        // Relaxed: the counts order nothing.
        names.zip(self.0.runner_rounds.iter().map(|rounds| rounds.load(Ordering::Relaxed))).collect()
    }
}
