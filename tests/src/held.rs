//! Suspends an engine thread, to simulate a handler that never returns or a slow system call.

use std::fs;
use std::time::Instant;

use crate::client::WAIT_TIMEOUT;
use crate::engine_process::Engine;

/// An engine thread that is suspended with ptrace. It resumes on drop.
pub struct Held(libc::pid_t);

impl Held {
    /// Suspends the engine's only data thread. The engine must use the `shared` layout on one CPU.
    pub fn data_thread(engine: &Engine) -> Self {
        Self::thread(engine, "data")
    }

    pub fn thread(engine: &Engine, name: &str) -> Self {
        let tasks = fs::read_dir(format!("/proc/{}/task", engine.pid().as_raw_nonzero())).unwrap().flatten();
        let has_name =
            |path: &std::path::Path| fs::read_to_string(path.join("comm")).is_ok_and(|comm| comm.trim() == name);
        let task = tasks.map(|task| task.path()).find(|path| has_name(path)).expect(name);
        let held = Self(task.file_name().unwrap().to_str().unwrap().parse().unwrap());
        held.stop_after(libc::PTRACE_ATTACH);
        held
    }

    /// Lets the thread run until it next enters a system call.
    pub fn run_until(&self, call: libc::c_long) {
        let is_in_call =
            || fs::read_to_string(format!("/proc/{}/syscall", self.0)).unwrap().starts_with(&format!("{call} "));
        let deadline = Instant::now() + WAIT_TIMEOUT;
        // A traced thread stops both before and after each call.
        if is_in_call() {
            self.stop_after(libc::PTRACE_SYSCALL);
        }
        self.stop_after(libc::PTRACE_SYSCALL);
        while !is_in_call() {
            assert!(Instant::now() < deadline, "the thread does not make system call {call}");
            self.stop_after(libc::PTRACE_SYSCALL);
        }
    }

    #[allow(unsafe_code)]
    fn stop_after(&self, request: libc::c_uint) {
        let (nothing, mut status) = (std::ptr::null_mut::<libc::c_void>(), 0);
        // SAFETY: asks the kernel to stop a thread of another process; no memory is passed.
        assert_eq!(unsafe { libc::ptrace(request, self.0, nothing, nothing) }, 0);
        // SAFETY: the kernel writes one integer to `status`, which is valid for the call.
        assert_eq!(unsafe { libc::waitpid(self.0, &mut status, libc::__WALL) }, self.0);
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
