//! Signal handling. SIGINT and SIGTERM set a flag that every generator checks between batches.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::event::Timespec;

static STOP: AtomicBool = AtomicBool::new(false);

extern "C" fn request(_signal: libc::c_int) {
    // Relaxed ordering is enough here and in `is_requested`, because the flag guards no other data.
    STOP.store(true, Ordering::Relaxed);
}

/// Installs handlers for SIGINT and SIGTERM that set the stop flag. Blocking calls then fail with `EINTR`, so a
/// generator that is blocked on its peer can still print its report.
pub fn on_signals() -> io::Result<()> {
    // SAFETY: All zeros is a valid `sigaction`, with an empty mask and no flags (in particular, no `SA_RESTART`).
    let mut action: libc::sigaction = unsafe { std::mem::zeroed() };
    action.sa_sigaction = request as extern "C" fn(libc::c_int) as libc::sighandler_t;
    for signal in [libc::SIGINT, libc::SIGTERM] {
        // SAFETY: `action` outlives the call, and its handler only stores to an atomic, which is async-signal-safe.
        if unsafe { libc::sigaction(signal, &raw const action, std::ptr::null_mut()) } != 0 {
            return Err(io::Error::last_os_error());
        }
    }
    Ok(())
}

/// Timeout for blocking waits, in case a signal arrives between checking the flag and blocking.
pub const POLL_INTERVAL: Timespec = Timespec { tv_sec: 0, tv_nsec: 20_000_000 };

/// Returns whether SIGINT or SIGTERM has been received.
#[inline]
pub fn is_requested() -> bool {
    STOP.load(Ordering::Relaxed)
}
