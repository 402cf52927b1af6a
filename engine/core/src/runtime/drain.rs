//! Progress of an agent during a graceful shutdown.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Tells the control thread how far an agent is with a drain.
#[derive(Clone, Debug, Default)]
pub struct DrainStatus(Arc<AtomicBool>);

impl DrainStatus {
    pub fn is_drained(&self) -> bool {
        // Acquire: paired with the Release in `set`; counters flushed before are seen.
        self.0.load(Ordering::Acquire)
    }

    pub fn set(&self, drained: bool) {
        self.0.store(drained, Ordering::Release);
    }
}
