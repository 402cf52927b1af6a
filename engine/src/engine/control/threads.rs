//! Liveness counters for the data threads.

use std::sync::atomic::Ordering;

use super::Control;

impl Control {
    /// Returns the name of each data thread and a counter that increases several times per second. If a counter stops
    /// increasing, the thread is stuck, usually in a handler. Never blocks, even during a drain.
    pub fn data_thread_rounds(&self) -> Vec<(&str, u64)> {
        let names = self.0.runner_reports.iter().map(|(report, _)| report.name.as_str());
        // Relaxed: these counters do not synchronize other data.
        names.zip(self.0.runner_rounds.iter().map(|rounds| rounds.load(Ordering::Relaxed))).collect()
    }
}
