//! Divides a series of the engine's status reports into trials, one per run of pktgen.
//!
//! A trial starts and stops while the engine is idle, so a counter that lags is still charged to the right run.

use eventstream_support::totals::Totals;
use serde_json::Value;

use super::number;
use super::trial::{Outcome, Sample, Trial};

/// Time without pktgen packets that completes a trial. The engine reads the NIC's drop counters once a second.
const QUIET_SECONDS: f64 = 1.5;

#[derive(Default)]
pub struct Trials {
    pub completed: Vec<Trial>,
    /// A report from before the current run.
    baseline: Value,
    pub latest: Value,
    /// The current run's samples. Empty between runs.
    samples: Vec<Sample>,
    last_active_seconds: f64,
}

impl Trials {
    /// Adds the next report. Returns a line for the screen if that completes a trial.
    pub fn observe(&mut self, status: Value) -> Option<String> {
        let is_active = status["pktgen"]["is_finished"] == false || status["pktgen"] != self.latest["pktgen"];
        let previous = std::mem::replace(&mut self.latest, status);
        if !is_active && !self.is_running() {
            // The ledger shows a run's first packets before the `pktgen` section does, so stay one report behind.
            self.baseline = previous;
            return None;
        }
        let sample = Sample::of(&self.latest);
        self.samples.push(sample);
        if is_active {
            self.last_active_seconds = sample.seconds;
        }
        let is_quiet = sample.seconds >= self.last_active_seconds + QUIET_SECONDS;
        (is_quiet && Totals::of(&self.latest).in_flight == 0).then(|| self.complete(true))
    }

    pub fn is_running(&self) -> bool {
        !self.samples.is_empty()
    }

    /// Returns all trials, including one that was interrupted.
    pub fn finish(mut self) -> Vec<Trial> {
        if self.is_running() {
            self.complete(false);
        }
        self.completed
    }

    fn complete(&mut self, is_settled: bool) -> String {
        let trial = Trial::between(&self.baseline, &self.latest, &std::mem::take(&mut self.samples), is_settled);
        let is_continuation = number(&self.latest["pktgen"]["received"]) > trial.received;
        if let Some(earlier) = self.completed.last_mut().filter(|earlier| is_continuation && earlier.is_lossless()) {
            earlier.outcome = Outcome::Unknown("the run continued after an outage".into());
        }
        let line = format!("run {}: {trial}", self.completed.len() + 1);
        self.completed.push(trial);
        self.baseline = self.latest.clone();
        line
    }
}
