//! Keeps the memory for subscribers within their share of the memory limit. Without a limit, this module does nothing.
//!
//! The kernel charges a socket's unsent data to the cgroup too, so it counts in the same way as the agent's buffers.
//!
//! - **Overload**: a connection that reads the log on its own never has much unsent data, because the rest can wait in
//!   the log. Live events cannot wait there, so connections may exceed their share while the total is within the
//!   budget. Beyond it, only some of those that are reading may. At three times the budget, new subscriptions are
//!   refused. No connection is closed to free memory.

use std::cmp::Reverse;

use eventstream_core::runtime::clock::Nanos;

use super::super::client::Client;
use super::super::frames::Refusal;
use super::super::reader_budget::ReaderBudget;
use super::{DeliveryAgent, DeliveryLimits};

/// Maximum interval between two measurements while the agent is busy.
const MEASURE_INTERVAL_NS: Nanos = 100_000_000;
/// Time without progress after which a connection with unsent data counts as stalled.
const STALLED_AFTER_NS: Nanos = 1_000_000_000;
/// Bounds of the number of bytes that one subscription reads from the log at a time.
const READ_BYTES_MIN: usize = 4 << 10;
const READ_BYTES_MAX: usize = 128 << 10;

/// The result of the last measurement.
#[derive(Default)]
pub(super) struct MemoryUse {
    pub readers: ReaderBudget,
    /// Number of bytes that fan-outs have given to connections since the measurement.
    pub added_bytes: usize,
    unsent_bytes: usize,
    next_measurement_ns: Nanos,
}

impl DeliveryLimits {
    /// Returns the budget for the unsent data of all connections, in the agent and in the kernel.
    fn unsent_bytes_max(&self) -> Option<usize> {
        self.all_backlogs_bytes.map(|bytes| 2 * bytes)
    }

    /// Returns the maximum number of bytes that are encoded for all subscriptions together before they are sent.
    pub(super) fn round_bytes(&self) -> usize {
        self.all_backlogs_bytes.map_or(usize::MAX, |bytes| bytes / 2)
    }

    /// Returns the number of bytes that each of `count` subscriptions reads from the log at a time.
    pub(super) fn read_bytes_of(&self, count: usize) -> usize {
        let share_bytes = |_| (self.round_bytes() / count.max(1)).clamp(READ_BYTES_MIN, READ_BYTES_MAX);
        self.all_backlogs_bytes.map_or(self.backlog_bytes / 2, share_bytes)
    }
}

impl DeliveryAgent {
    /// Measures the memory use and redistributes the budgets, if that is due.
    pub(super) fn limit_memory(&mut self) {
        let (limits, now) = (self.spec.limits, self.now);
        let Some(budget_bytes) = limits.unsent_bytes_max() else { return };
        if now >= self.memory.next_measurement_ns {
            self.memory.next_measurement_ns = now + MEASURE_INTERVAL_NS;
            self.memory.readers = ReaderBudget::new(limits.all_backlogs_bytes);
            for cursor in self.cursors.values_mut() {
                self.memory.readers.renew(&mut cursor.lease, cursor.readers.iter_mut().flatten());
            }
            self.names.table.renew_reader_memory(&mut self.memory.readers);
        } else if self.memory.added_bytes < limits.round_bytes() {
            return;
        }
        self.clients.values_mut().for_each(|client| client.measure(now));
        let unsent_bytes = self.clients.values().map(Client::unsent_bytes).sum();
        (self.memory.unsent_bytes, self.memory.added_bytes) = (unsent_bytes, 0);
        self.clients.values_mut().for_each(|client| client.is_restricted = false);
        if unsent_bytes <= budget_bytes {
            return;
        }
        // During a burst, a client that has just stopped looks like one that is briefly busy. Prefer those that have
        // read the most so far.
        let share_bytes = limits.backlog_bytes_of(self.clients.len());
        let mut behind: Vec<_> =
            self.clients.values_mut().filter(|client| client.unsent_bytes() > share_bytes).collect();
        behind.sort_by_key(|client| Reverse(client.acked_bytes()));
        let mut exempt_bytes = 0;
        for client in behind {
            let is_stalled = now.saturating_sub(client.progress_ns()) >= STALLED_AFTER_NS;
            exempt_bytes += if is_stalled { 0 } else { client.unsent_bytes() };
            client.is_restricted = is_stalled || exempt_bytes > budget_bytes / 2;
        }
    }

    /// Refuses a new subscription if the existing ones have used up the memory.
    pub(super) fn check_memory(&self) -> Result<(), Refusal> {
        if self.spec.limits.unsent_bytes_max().is_none_or(|bytes| self.memory.unsent_bytes <= 3 * bytes) {
            return Ok(());
        }
        let message = "subscribers that are not reading have used up their share of the engine's memory limit; \
            disconnect them, or raise the limit";
        Err(Refusal::new("too_many_subscriptions", message))
    }
}
