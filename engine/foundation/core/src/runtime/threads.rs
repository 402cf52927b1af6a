//! Lets an application drop the privileges of the engine's threads.
//!
//! Linux capabilities and seccomp filters are per thread, and a thread can only drop its own. The application
//! [registers a hook](limit_each) once. Each engine thread [calls the hook](begin) after setting its CPU affinity and
//! priority, and before reading any input. Without a hook, threads inherit the privileges of the thread that spawned
//! them.

use std::sync::OnceLock;

/// The kind of work that a thread does, which determines the privileges that it needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ThreadWork {
    /// The thread only uses descriptors that are already open. This applies to the data threads and to other threads
    /// that read client input.
    Data,
    /// Also opens the engine's files.
    Files,
    /// The thread opens files, binds ports, and attaches sockets and XDP programs to interfaces. Other threads delegate
    /// network setup to it.
    Control,
}

type Limit = Box<dyn Fn(ThreadWork) + Send + Sync>;

static LIMIT: OnceLock<Limit> = OnceLock::new();

/// Registers a process-wide hook that every engine thread started afterwards calls before doing any work. Only the
/// first call has an effect.
pub fn limit_each(limit: impl Fn(ThreadWork) + Send + Sync + 'static) {
    let _ = LIMIT.set(Box::new(limit));
}

/// Runs the registered hook, if any, on the calling thread.
pub fn begin(work: ThreadWork) {
    if let Some(limit) = LIMIT.get() {
        limit(work);
    }
}
