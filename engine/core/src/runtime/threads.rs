//! Lets a program limit the rights of the engine's threads.
//!
//! Linux keeps capabilities and system call filters for each thread, and no thread can give up those of another. So a program says
//! [once](limit_each) what its threads are to give up, and each thread of the engine [does it](begin) when it has got its CPU and priority,
//! and before it reads anything. In a program that says nothing, threads keep the rights of the one that started them.

use std::sync::OnceLock;

/// What a thread may need rights for while the engine runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ThreadWork {
    /// It works with what is open: the data threads, and others that read what clients send.
    Data,
    /// It also opens files of the engine.
    Files,
    /// It also opens ports, and sockets and programs on interfaces. All other threads hand such work to this one.
    Control,
}

type Limit = Box<dyn Fn(ThreadWork) + Send + Sync>;

static LIMIT: OnceLock<Limit> = OnceLock::new();

/// Has all threads that the engine starts from now on, in the whole process, call this before their work. Only the first call counts.
pub fn limit_each(limit: impl Fn(ThreadWork) + Send + Sync + 'static) {
    let _ = LIMIT.set(Box::new(limit));
}

/// Limits the calling thread.
pub fn begin(work: ThreadWork) {
    if let Some(limit) = LIMIT.get() {
        limit(work);
    }
}
