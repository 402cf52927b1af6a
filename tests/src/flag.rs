//! A stop flag for test threads.

use std::ops::Deref;
use std::sync::atomic::{AtomicBool, Ordering};

/// Sets a flag on drop, including during a panic, so that threads that poll the flag do not run forever.
pub struct SetWhenDropped<F: Deref<Target = AtomicBool>>(pub F);

impl<F: Deref<Target = AtomicBool>> Drop for SetWhenDropped<F> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Release);
    }
}
