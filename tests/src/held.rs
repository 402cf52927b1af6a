//! Suspends a data thread, to simulate a handler that never returns.

use std::fs;

use crate::engine_process::Engine;

/// An engine thread that is suspended with ptrace. It resumes on drop.
pub struct Held(libc::pid_t);

impl Held {
    /// Suspends the engine's only data thread. The engine must use the `shared` layout on one CPU.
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
        // SAFETY: the kernel writes one integer to `status`, which is valid for the call.
        assert_eq!(unsafe { libc::waitpid(thread, &mut status, libc::__WALL) }, thread);
        Self(thread)
    }
}

impl Drop for Held {
    #[allow(unsafe_code)]
    fn drop(&mut self) {
        let nothing = std::ptr::null_mut::<libc::c_void>();
        // SAFETY: only resumes the thread; no memory is passed.
        unsafe { libc::ptrace(libc::PTRACE_DETACH, self.0, nothing, nothing) };
    }
}
