//! Counts the datagrams that the kernel drops on a socket, and tells overflows from refusals.

use std::sync::atomic::Ordering;

use eventstream_metrics::Counter;

use super::UdpBackend;
use crate::Intake;

impl UdpBackend {
    /// Attaches or detaches the reject filter to match the state. Housekeeping retries on failure.
    pub(super) fn apply_refusal(&mut self, intake: &mut Intake) {
        if self.refuses == self.should_refuse {
            return;
        }
        self.count_drops(intake);
        if self.socket.refuse(self.should_refuse).is_ok() {
            self.refuses = self.should_refuse;
        }
    }

    /// Updates the drop counters. While the reject filter is attached, all drops are counted as refused, because the
    /// kernel runs the filter before it checks for buffer space.
    pub(super) fn count_drops(&mut self, intake: &mut Intake) {
        if self.is_held {
            // These drops belong to the gap, which the run that reads next counts.
            return;
        }
        // This fails only if the socket is gone. Keep the last value.
        let Ok(drops) = self.socket.drops() else { return };
        // The kernel's counter wraps around. Relaxed: the final value is read after this thread has been joined.
        let new = u64::from(drops.wrapping_sub(self.socket.counted_drops().swap(drops, Ordering::Relaxed)));
        intake.counters.add(Counter::DATAGRAMS_SOCKET_DROPPED, new);
        if self.refuses {
            intake.counters.add(Counter::DATAGRAMS_SOCKET_REFUSED, new);
        } else if new > 0 && self.is_input {
            self.kernel_queue.has_dropped = true;
            if let Some(inputs) = &mut intake.inputs {
                inputs.charge_socket_drops(new);
                inputs.reader.note_missed(Some(self.socket.local_port()), self.now);
            }
        }
    }
}
