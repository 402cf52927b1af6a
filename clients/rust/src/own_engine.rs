//! Keeps a handler from waiting forever for acks that only its own thread can produce.

use std::cell::Cell;
use std::net::{SocketAddr, ToSocketAddrs as _, UdpSocket};
use std::sync::MutexGuard;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use crate::connection::Addresses;
use crate::error::Error;
use crate::signal::Signal;

/// Longer than a slow sync, and shorter than the time after which the engine reports the thread as hung.
const STALL_TIMEOUT: Duration = Duration::from_secs(2);

thread_local! {
    static OWN_ENGINE: Cell<Option<SocketAddr>> = const { Cell::new(None) };
}

/// Records that this thread runs handlers of the engine that listens on `address`.
#[doc(hidden)]
pub fn mark_engine_thread(address: SocketAddr) {
    OWN_ENGINE.set(Some(address));
}

/// The progress of one publisher. The counters synchronize no other data.
#[derive(Debug, Default)]
pub(crate) struct StallWatch {
    /// `None` for an engine in this process.
    addresses: Option<Addresses>,
    acknowledged: AtomicU64,
    /// Waits fail at once until this many events have been acknowledged.
    stalled_until: AtomicU64,
}

impl StallWatch {
    pub fn new(addresses: Option<Addresses>) -> Self {
        Self { addresses, ..Self::default() }
    }

    pub fn count_acknowledged(&self, count: usize) {
        self.acknowledged.fetch_add(count as u64, Relaxed);
    }

    /// Like [`Signal::wait_while`], but fails if a handler waits for its own engine, and that acknowledges nothing.
    pub fn wait_while<'l, T>(
        &self,
        signal: &Signal,
        mut guard: MutexGuard<'l, T>,
        condition: impl Fn(&T) -> bool,
    ) -> Result<MutexGuard<'l, T>, Error> {
        while condition(&guard) {
            let Some(engine) = OWN_ENGINE.get() else { return Ok(signal.wait_while(guard, condition)) };
            let before = self.acknowledged.load(Relaxed);
            if before < self.stalled_until.load(Relaxed) {
                return Err(Error::WouldDeadlock);
            }
            guard = signal.wait_while_for(guard, STALL_TIMEOUT, &condition);
            if condition(&guard) && self.leads_to(engine) {
                self.stalled_until.store(before + 1, Relaxed);
            }
        }
        Ok(guard)
    }

    /// Returns how long this thread may wait for an ack, if it runs handlers of the publisher's engine.
    pub fn own_thread_timeout(&self) -> Option<Duration> {
        OWN_ENGINE.get().filter(|engine| self.leads_to(*engine)).map(|_| STALL_TIMEOUT)
    }

    fn leads_to(&self, engine: SocketAddr) -> bool {
        let is_local = |to: SocketAddr| engine.ip().is_unspecified() && UdpSocket::bind((to.ip(), 0)).is_ok();
        let is_engine = |to: SocketAddr| to.port() == engine.port() && (to.ip() == engine.ip() || is_local(to));
        self.addresses.as_ref().is_none_or(|all| all.current().to_socket_addrs().into_iter().flatten().any(is_engine))
    }
}
