//! Progress of an agent during a graceful shutdown.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// A flag that reports to the control thread whether an agent has finished draining.
#[derive(Clone, Debug, Default)]
pub struct DrainStatus(Arc<AtomicBool>);

impl DrainStatus {
    pub fn is_drained(&self) -> bool {
        // Acquire: pairs with the Release in `set`, so counters flushed before that call are visible.
        self.0.load(Ordering::Acquire)
    }

    pub fn set(&self, drained: bool) {
        self.0.store(drained, Ordering::Release);
    }
}
