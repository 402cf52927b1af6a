//! Divides an exporter's losses among the flows of its next messages, so that they survive any filter or sampling.
//!
//! - **Threads**: each ingest agent keeps its own for every exporter in its cache.

#[derive(Default)]
pub(super) struct Losses {
    /// The missing sequence numbers that no flow has reported yet.
    pub(super) unreported: f32,
    /// A moving average of the sequence numbers that a message uses up.
    message_size: f32,
}

impl Losses {
    #[inline]
    pub(super) fn note_message(&mut self, size: u16) {
        self.message_size += (f32::from(size) - self.message_size) * if self.message_size == 0.0 { 1.0 } else { 0.125 };
    }

    /// Returns the number of lost messages that the next one stands for. It takes only half of a long gap, because it
    /// may have no flows.
    #[inline]
    pub(super) fn take(&mut self) -> f32 {
        if self.unreported == 0.0 {
            return 0.0;
        }
        let size = self.message_size.max(1.0);
        let taken = if self.unreported.abs() > size { self.unreported / 2.0 } else { self.unreported };
        self.unreported -= taken;
        taken / size
    }
}
