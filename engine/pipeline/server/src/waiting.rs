//! Reads the steady connections of inputs on a timer, so that they share one wakeup.
//!
//! A waiting connection has a raised low-water mark. The kernel then reports it only when it hangs up, or when a quarter
//! of its buffer is full. Under TLS, the mark is on the sender's socket, so the relay waits too, until the timer lowers
//! the mark.
//!
//! - **Thread**: the TCP agent's runner.
//! - **Overload**: a fast sender reaches the mark before the timer, and at the highest rates no connection waits.
//! - **Invariant**: a connection whose mark is raised is served again within its input's allowance. The mark belongs to
//!   the socket, so it is lowered before the connection passes to another process.

use eventstream_core::runtime::clock::Nanos;
use eventstream_core::tcp_info::{set_low_water_mark, shorten_ack_delay};
use eventstream_ingest::{Intake, Traffic, WaitRule};
use rustix::net::sockopt::socket_recv_buffer_size;

use super::TcpBackend;
use super::connection::{Connection, Phase};
use super::lists::List;

/// Time over which a rate is measured. A sender that connects, writes a burst and closes therefore never waits.
const STEADY_NS: Nanos = 1_000_000_000;
/// A pause after which a sender is no longer steady.
const SILENCE_NS: Nanos = 500_000_000;
/// A connection waits only if at least one timed read in this many finds a message, which limits the empty reads.
const READS_PER_FIND: u64 = 4;
/// Time between messages below which every read is large anyway, so that a wait could only slow the senders down.
const GAP_MIN_NS: Nanos = 2_000;
/// The highest mark, which one read can empty.
pub(super) const MARK_BYTES_MAX: u32 = 64 << 10;

/// The rate of reads or messages.
#[derive(Debug, Default)]
struct Rate {
    since: Nanos,
    count: u64,
    last_at: Nanos,
    /// The mean time between them in the last whole measurement, unless there has been a silence since.
    gap_ns: Option<Nanos>,
}

impl Rate {
    fn add(&mut self, count: u64, now: Nanos) {
        let is_new = self.count == 0 && self.gap_ns.is_none();
        if is_new || now.saturating_sub(self.last_at) > SILENCE_NS {
            *self = Self { since: now, ..Self::default() };
        }
        if count > 0 {
            self.count += count;
            self.last_at = now;
        }
        if let elapsed_ns @ STEADY_NS.. = now.saturating_sub(self.since) {
            self.gap_ns = elapsed_ns.checked_div(std::mem::take(&mut self.count));
            self.since = now;
        }
    }
}

/// The timer of the connections that have one kind of traffic.
#[derive(Debug, Default)]
pub(super) struct ReadTimer {
    messages: Rate,
    due_ns: Nanos,
}

/// The state of a connection's low-water mark.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Mark {
    /// The connection does not wait.
    #[default]
    Unused,
    Raised,
    /// The mark is still raised, and the timer has expired.
    Due,
    /// The mark stays lowered until the TLS relay has passed on the bytes that were waiting.
    Lowered,
}

/// One connection's part in the waits.
#[derive(Debug, Default)]
pub(super) struct Wait {
    mark: Mark,
    reads: Rate,
    /// The time by which the next messages must reach the log's writer.
    due_ns: Nanos,
}

impl Connection {
    fn raise_mark(&mut self) {
        if self.wait.mark == Mark::Unused {
            // A read would send the ACK. Until that arrives, a sender with Nagle's algorithm holds its next messages.
            shorten_ack_delay(&self.tcp_socket());
        }
        // Half of the reported size is for the kernel's overhead.
        let quarter = socket_recv_buffer_size(self.tcp_socket()).map(|bytes| bytes / 2 / 4);
        let bytes = quarter.map_or(1, |bytes| bytes.min(MARK_BYTES_MAX as usize) as u32);
        let is_raised = set_low_water_mark(&self.tcp_socket(), bytes).is_ok();
        self.wait.mark = if is_raised { Mark::Raised } else { Mark::Unused };
    }

    /// Makes the kernel report the bytes that have been waiting, and each later one.
    fn lower_mark(&mut self, mark: Mark) {
        // This cannot fail on a socket whose mark could be raised.
        let _ = set_low_water_mark(&self.tcp_socket(), 1);
        self.wait.mark = mark;
    }

    /// Prepares the read that the timer has requested, if any.
    pub(super) fn start_timed_read(&mut self) {
        if self.wait.mark != Mark::Due {
            return;
        }
        self.wait.mark = Mark::Raised;
        if self.origin.is_none() {
            self.readable = true;
        } else if rustix::io::ioctl_fionread(self.tcp_socket()).is_ok_and(|count| count > 0) {
            self.lower_mark(Mark::Lowered);
        }
    }
}

impl TcpBackend {
    /// Returns the time at which the next timer expires.
    pub(super) fn next_timed_read(&self) -> Option<Nanos> {
        let used = Traffic::ALL.into_iter().filter(|traffic| !self.lists.is_empty(List::Waiting(*traffic)));
        used.map(|traffic| self.read_timers[traffic as usize].due_ns).min()
    }

    /// Moves the connections whose timer has expired to the ready list.
    pub(super) fn resume_waiting(&mut self) {
        for traffic in Traffic::ALL {
            while self.now >= self.read_timers[traffic as usize].due_ns
                && let Some(index) = self.lists.pop(List::Waiting(traffic))
            {
                let Some(connection) = self.connections.get_mut(index) else { continue };
                if connection.wait.mark == Mark::Raised {
                    connection.wait.mark = Mark::Due;
                }
                self.lists.push(List::Ready, index);
            }
        }
    }

    /// Decides whether an input's connection waits for its next read. Call this each time that it has been served.
    pub(super) fn schedule_wait(&mut self, index: u32, intake: &Intake) {
        let now = self.now;
        let Some(connection) = self.connections.get_mut(index) else { return };
        let Some(lines) = &mut connection.lines else { return };
        let message_count = lines.take_message_count();
        let traffic = lines.entry().traffic();
        let allowance = intake.wait_rule.allowance(traffic);
        let wait_ns = allowance.longest_ns;
        let is_realtime = traffic != Traffic::Aggregated && intake.may_be_realtime(lines.entry().input.priority);
        let wait = &mut connection.wait;
        if message_count > 0 && wait.mark != Mark::Unused && allowance.is_from_log {
            intake.wait_rule.deduct(now, wait.due_ns, wait_ns.min(now.saturating_sub(wait.reads.last_at)));
        }
        let timer = &mut self.read_timers[traffic as usize];
        timer.messages.add(message_count, now);
        wait.reads.add(message_count.min(1), now);

        let is_steady = wait.reads.gap_ns.is_some_and(|gap_ns| gap_ns <= READS_PER_FIND * wait_ns);
        let pays = timer.messages.gap_ns.is_some_and(|gap_ns| gap_ns >= GAP_MIN_NS && WaitRule::pays(wait_ns, gap_ns));
        let is_open = connection.phase == Phase::Open && !connection.hangup;
        let is_serving = self.state.takes_in() && self.restart.wanted.is_none() && self.drain_deadline.is_none();
        if !(is_steady && pays && is_open && is_serving) || is_realtime {
            if connection.wait.mark != Mark::Unused {
                connection.lower_mark(Mark::Unused);
            }
            return;
        }
        if self.lists.is_empty(List::Waiting(traffic)) {
            // At a multiple of the wait, the connections of all shards share their syncs.
            timer.due_ns = (now + 1).next_multiple_of(wait_ns);
        }
        if message_count > 0 {
            connection.wait.due_ns = timer.due_ns;
            if connection.wait.mark != Mark::Raised {
                connection.raise_mark();
            }
        }
        if connection.wait.mark != Mark::Unused {
            self.lists.push(List::Waiting(traffic), index);
        }
    }

    /// Reads all waiting connections now, and returns their indexes. None waits again until it has been steady again.
    #[cold]
    pub(super) fn end_waits(&mut self) -> Vec<u32> {
        let mut waiting = Vec::new();
        for index in 0..self.connections.capacity() as u32 {
            let Some(connection) = self.connections.get_mut(index) else { continue };
            connection.wait.reads = Rate::default();
            if connection.wait.mark != Mark::Unused {
                connection.lower_mark(Mark::Unused);
                connection.readable = true;
                self.lists.push(List::Ready, index);
                waiting.push(index);
            }
        }
        waiting
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the gap in milliseconds after one read at each of these times.
    fn gap_after(times_ms: impl Iterator<Item = u64>) -> Option<u64> {
        let mut rate = Rate::default();
        times_ms.for_each(|ms| rate.add(1, ms * 1_000_000));
        rate.gap_ns.map(|gap_ns| gap_ns.div_ceil(1_000_000))
    }

    #[test]
    fn a_rate_needs_a_whole_second_without_a_silence() {
        assert_eq!(gap_after((100..1100).step_by(10)), None);
        assert_eq!(gap_after((100..=1100).step_by(10)), Some(10));
        assert_eq!(gap_after((0..400).chain(1000..1400)), None, "two bursts");
        assert_eq!(gap_after((0..2000).chain([2600])), None, "a message after a pause");
    }
}
