//! Turns signals into stop flags.
//!
//! Children run in their own process groups, so Ctrl-C reaches only this process. It then stops them in an order that
//! keeps the ledger balanced: the load, then the engine, then the network.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

use crate::{Error, Result};

/// A flag that is set when a signal requests shutdown. Clones share the flag.
#[derive(Clone, Debug, Default)]
pub struct Stop(Arc<AtomicBool>);

impl Stop {
    /// Handles SIGINT and SIGTERM from now on. A second signal terminates the process immediately.
    pub fn on_signals() -> Result<Self> {
        let stop = Stop::default();
        for signal in [SIGINT, SIGTERM] {
            // Order matters: the terminating handler must check the flag before the other handler sets it.
            signal_hook::flag::register_conditional_shutdown(signal, 130, Arc::clone(&stop.0))
                .and_then(|_| signal_hook::flag::register(signal, Arc::clone(&stop.0)))
                .map_err(|error| Error::of_io("signal handler", &error))?;
        }
        Ok(stop)
    }

    /// Handles SIGHUP from now on, unless it is ignored, as under `nohup`. A second signal changes nothing, because
    /// both the shell and the kernel send one when a terminal closes.
    pub fn on_hangup() -> Result<Self> {
        let stop = Stop::default();
        let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
        let mask = |line: &str| u64::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok();
        if status.lines().find_map(mask).unwrap_or(0) & (1 << (SIGHUP - 1)) == 0 {
            signal_hook::flag::register(SIGHUP, Arc::clone(&stop.0))
                .map_err(|error| Error::of_io("signal handler", &error))?;
        }
        Ok(stop)
    }

    pub fn requested(&self) -> bool {
        // Relaxed: the flag is only polled and does not synchronize other data.
        self.0.load(Ordering::Relaxed)
    }

    pub fn request(&self) {
        self.0.store(true, Ordering::Relaxed);
    }
}
