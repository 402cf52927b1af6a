//! A data thread that stands still, as one does in a handler that does not return.

use std::fs;

use crate::engine_process::Engine;

/// A thread of the engine that this thread has stopped, as a debugger does. Dropped, it goes on.
pub struct Held(libc::pid_t);

impl Held {
    /// Stops the only data thread of an engine whose layout is `shared` on one CPU.
    #[allow(unsafe_code)]
    pub fn data_thread(engine: &Engine) -> Self {
        let tasks = fs::read_dir(format!("/proc/{}/task", engine.pid().as_raw_nonzero())).unwrap().flatten();
        let is_data = |path: &std::path::Path| fs::read_to_string(path.join("comm")).unwrap().trim() == "data";
        let data = tasks.map(|task| task.path()).find(|path| is_data(path)).expect("the data thread");
        let thread: libc::pid_t = data.file_name().unwrap().to_str().unwrap().parse().unwrap();
        let nothing = std::ptr::null_mut::<libc::c_void>();
        // SAFETY: asks the kernel to stop a thread of another process; no memory is passed.
        assert_eq!(unsafe { libc::ptrace(libc::PTRACE_ATTACH, thread, nothing, nothing) }, 0);
        let mut status = 0;
        // SAFETY: the kernel writes one integer to a live place.
        assert_eq!(unsafe { libc::waitpid(thread, &mut status, libc::__WALL) }, thread);
        Self(thread)
    }
}

impl Drop for Held {
    #[allow(unsafe_code)]
    fn drop(&mut self) {
        let nothing = std::ptr::null_mut::<libc::c_void>();
        // SAFETY: lets the thread go on; no memory is passed.
        unsafe { libc::ptrace(libc::PTRACE_DETACH, self.0, nothing, nothing) };
    }
}
