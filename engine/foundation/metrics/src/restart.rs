//! Reports the gap between two runs, and the losses during it.

use std::fmt;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::Ledger;

/// How this run followed the previous one. The datagrams that were lost in between are in
/// [`Datagrams::socket_restart_dropped`](super::Datagrams::socket_restart_dropped).
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct RestartReport {
    /// Identifier of the previous run.
    pub previous_run_id: String,
    /// Whether the previous run exited without draining.
    pub is_after_crash: bool,
    /// Events that the previous run accepted, but could not write or complete before it handed over. They are counted
    /// in that run's ledger.
    pub previous_run_lost_events: u64,
    /// Whether the previous run handed over before all its handlers had saved their state.
    pub has_unsaved_handlers: bool,
    /// A description of the previous run's losses, if a thread of it died, or it stopped while its factory was failing.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stop_losses: Option<String>,
    /// Whether the previous run stored its events in a directory that `storage.directory` no longer leads to.
    pub has_other_directory: bool,
    /// Time for which no engine read the sockets. After a crash, it starts at the previous run's last checkpoint.
    /// Absent if the sockets were closed in between.
    pub gap_seconds: Option<f64>,
    /// Time for which traffic went to the kernel socket instead of AF_XDP. Absent unless both runs use XDP.
    pub xdp_gap_seconds: Option<f64>,
    /// Datagrams that were queued on ports that are no longer configured. Included in `socket_restart_dropped`.
    pub discarded_datagrams: u64,
    /// Connections that were closed unread, because their port is no longer configured or they exceed a limit.
    pub closed_connections: u64,
    /// Connections of plain TCP senders that this run continues.
    pub kept_connections: u64,
    /// Connections that either run closed while a sender without acks was using them. Messages may have been lost.
    pub interrupted_connections: u64,
    /// NIC queues that the driver reset, because a zero-copy socket was closed or bound, or the program changed.
    pub reset_queues: u64,
    /// Descriptions of the losses that no ledger has counted.
    pub unknown_losses: Vec<String>,
}

impl fmt::Display for RestartReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "follows run {}{}", self.previous_run_id, if self.is_after_crash { ", which crashed" } else { "" })?;
        if let Some(seconds) = self.gap_seconds {
            write!(f, "; gap of {:.0} ms", seconds * 1e3)?;
        }
        if self.previous_run_lost_events > 0 {
            write!(f, "; that run lost {} events while it handed over", self.previous_run_lost_events)?;
        }
        self.unknown_losses.iter().try_for_each(|loss| write!(f, "\n  not counted: {loss}"))
    }
}

impl Ledger {
    /// Adds the final ledger of an earlier run of this process. The caller must then call [`settle`](Self::settle).
    pub fn add_earlier(&mut self, earlier: &Self) {
        // Dead letters that both runs held count once. The rest were only in memory, and count as evicted.
        let mut earlier = earlier.clone();
        let carried = earlier.dlq.held.min(self.dlq.held_at_start);
        earlier.dlq.evicted += std::mem::take(&mut earlier.dlq.held) - carried;
        self.dlq.held_at_start -= carried;
        // Flow data that was waiting for a template has been carried over, and this run counts it again.
        for records in earlier.inputs.iter_mut().filter_map(|input| input.records.as_mut()) {
            records.decoded -= std::mem::take(&mut records.waiting_for_template);
        }
        if let (Ok(mut sum), Ok(earlier)) = (serde_json::to_value(&*self), serde_json::to_value(earlier)) {
            add_counts(&mut sum, earlier);
            *self = serde_json::from_value(sum).unwrap_or_else(|_| self.clone());
        }
    }
}

/// Adds every number in `more` to the same field of `sum`. Elements of lists are matched by name.
fn add_counts(sum: &mut Value, more: Value) {
    match (sum, more) {
        (Value::Number(sum), Value::Number(more)) => {
            *sum = (sum.as_u64().unwrap_or(0) + more.as_u64().unwrap_or(0)).into()
        }
        (Value::Object(sum), Value::Object(more)) => {
            more.into_iter().for_each(|(key, more)| add_counts(sum.entry(key).or_insert(Value::Null), more));
        }
        (Value::Array(sum), Value::Array(more)) => {
            for more in more {
                match sum.iter_mut().find(|known| known["name"] == more["name"]) {
                    Some(known) => add_counts(known, more),
                    None => sum.push(more),
                }
            }
        }
        (sum @ Value::Null, more) => *sum = more,
        _ => {}
    }
}
