//! Detects results that depend on the order of the log, if its times step back, as they can after an import or a stall.

use crate::plan::Output;

/// A smaller step, as after a correction of the clock, causes no warning about events.
const TOLERANCE_NS: u64 = 60_000_000_000;

pub(super) struct TimeOrder {
    /// The step that is known in advance. Intervals stay open for that much longer, if their memory allows it.
    pub step_back_ns: u64,
    last_event_ns: Option<u64>,
    last_interval_ns: Option<i64>,
    is_broken: bool,
}

impl TimeOrder {
    pub fn new(step_back_ns: u64) -> Self {
        Self { step_back_ns, last_event_ns: None, last_interval_ns: None, is_broken: false }
    }

    pub fn note_event(&mut self, time_ns: u64, output: &Output) {
        let last_ns = self.last_event_ns.replace(time_ns).unwrap_or(time_ns);
        let is_reversed = (time_ns < last_ns) != matches!(output, Output::Last(_));
        self.is_broken |= is_reversed && time_ns.abs_diff(last_ns) > TOLERANCE_NS;
    }

    pub fn note_interval(&mut self, start_ns: i64) {
        self.is_broken |= self.last_interval_ns.replace(start_ns) >= Some(start_ns);
    }

    pub fn warning(&self, output: &Output) -> Option<String> {
        let effect = match output {
            Output::Largest(_) => return None,
            Output::Rows { .. } if !self.is_broken => return None,
            Output::Rows { .. } => "intervals may appear twice or out of order, each with a part of its events",
            _ if !self.is_broken && self.step_back_ns <= TOLERANCE_NS => return None,
            _ => "the first and last events are those that were stored first and last",
        };
        Some(format!("the times in the log step back, as after a stall or an import of older events, so {effect}"))
    }
}
