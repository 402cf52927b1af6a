//! Detects the engine's health conditions.
//!
//! ```text
//!   report ─► monitor ─► conditions ─► Report::findings ─► /readyz, /metrics, status, top, the web page
//!                │           ▲  │             └─► log       when a finding starts and clears
//!                └► overview ┘  └─► manual                  alerts and troubleshooting entries
//! ```
//!
//! - **Threads**: any thread that builds a report. Data threads never run this code.
//! - **Invariant**: only [`conditions`] decides what is wrong. Everything else renders the findings.

mod bridges;
mod conditions;
mod log;
mod losses;
#[cfg(test)]
mod manual;
mod monitor;
pub mod overview;
#[cfg(test)]
mod tests;

pub use bridges::OwnBridge;
use eventstream_metrics::{Finding, Report};
pub(crate) use monitor::Monitor;

/// Returns the names of all conditions.
pub fn condition_names() -> impl Iterator<Item = &'static str> {
    conditions::all().map(|condition| condition.name)
}

/// Returns the report's findings. If it has no list, detects those that need no rates.
pub fn findings(report: &Report) -> Vec<Finding> {
    let detect = || conditions::detect(report, &overview::Step::between(report, report), &Default::default());
    report.findings.clone().unwrap_or_else(detect)
}
