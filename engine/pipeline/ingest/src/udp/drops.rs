//! Counts the datagrams that the kernel drops on a socket, and tells overflows from refusals.

use std::sync::atomic::Ordering;

use eventstream_metrics::Counter;

use super::UdpBackend;
use crate::Intake;

/// The last value read from a 32-bit kernel counter that wraps around.
#[derive(Debug, Default)]
pub(super) struct Drops(pub u32);

impl Drops {
    /// Stores a new value and returns the increase since the last one.
    pub fn advance(&mut self, now: u32) -> u64 {
        let new = now.wrapping_sub(std::mem::replace(&mut self.0, now));
        u64::from(new)
    }
}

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
        let new = self.drops.advance(drops);
        // Relaxed: the final value is read after this thread has been joined.
        self.socket.counted_drops().store(drops, Ordering::Relaxed);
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
