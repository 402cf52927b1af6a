//! Follows a measurement, and saves its report after every run.
//!
//! The flood can break the operator's ssh connection. The measurement then continues until the sender has finished.

use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use eventstream_support::Result;
use eventstream_support::signals::Stop;
use serde_json::Value;

use super::summary::Summary;
use super::trials::Trials;
use crate::run::screen;

/// Time without a run after which the sender counts as finished. Its script pauses for 5 s.
const PAUSE_MAX: Duration = Duration::from_secs(15);

pub struct Measurement {
    pub file: PathBuf,
    summary: Summary,
    trials: Trials,
    hangup: Stop,
    last_running: Option<Instant>,
}

impl Measurement {
    pub fn new(summary: Summary, file: PathBuf) -> Result<Self> {
        Ok(Self { file, summary, trials: Trials::default(), hangup: Stop::on_hangup()?, last_running: None })
    }

    /// Adds the engine's next status report. A missing one only lengthens an interval.
    pub fn observe(&mut self, status: Option<Value>) {
        if let Some(line) = status.and_then(|status| self.trials.observe(status)) {
            self.save(&self.summary.text(&self.trials.latest, &self.trials.completed));
            screen::print(&line);
        }
        if self.is_running() {
            self.last_running = Some(Instant::now());
        }
    }

    pub fn is_running(&self) -> bool {
        self.trials.is_running()
    }

    /// Returns whether the terminal has closed and the sender has finished.
    pub fn is_abandoned(&self) -> bool {
        self.hangup.requested() && self.last_running.is_none_or(|time| time.elapsed() > PAUSE_MAX)
    }

    /// Saves and prints the result, given the engine's final report. Without a run, an earlier result keeps its file.
    pub fn finish(mut self, report: &Value) {
        let trials = std::mem::take(&mut self.trials).finish();
        let text = self.summary.text(report, &trials);
        if !trials.is_empty() {
            self.save(&text);
        }
        screen::print(&format!("\n{text}"));
    }

    fn save(&self, text: &str) {
        if let Err(error) = fs::write(&self.file, format!("{text}\n")) {
            screen::log(&format!("Cannot save the report in {}: {error}", self.file.display()));
        }
    }
}
