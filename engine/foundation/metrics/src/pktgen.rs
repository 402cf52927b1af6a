//! The result of a load test with pktgen, the kernel's packet generator.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The loss in the latest run of pktgen, and totals for all runs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct PktgenReport {
    /// Whether the latest run has stopped sending, and all queues have been read.
    pub is_finished: bool,
    /// Packets received in the latest run.
    pub received: u64,
    /// Time from the latest run's first packet to its last, to within 40 ms.
    pub duration_ns: u64,
    /// Packets that the run had sent up to the last one received. `None` if unknown.
    pub expected: Option<u64>,
    /// Expected packets that were not received. `None` if unknown.
    pub missing: Option<u64>,
    /// Reason why the run's loss is unknown.
    pub unknown_reason: Option<String>,
    /// Packets missing from all runs whose loss is known.
    pub missing_total: u64,
    /// Number of finished runs whose loss is unknown.
    pub unknown_runs: u64,
}

impl fmt::Display for PktgenReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.missing.zip(self.expected) {
            Some((missing, expected)) => write!(f, "pktgen: {missing} of the run's first {expected} packets missing"),
            None => write!(
                f,
                "pktgen: loss unknown, because {}; compare the {} packets received with the generator's pkts-sofar",
                self.unknown_reason.as_deref().unwrap_or_default(),
                self.received
            ),
        }
    }
}
