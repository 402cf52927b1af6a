//! The CPU time of another process.
#![allow(unsafe_code)]

use std::time::Duration;

use rustix::process::Pid;

use crate::{Error, Result};

/// Reads a process's CPU-time clock. It has nanosecond resolution, and includes threads that have exited.
pub fn cpu_time(pid: Pid) -> Result<Duration> {
    let (mut clock, mut time) = (0, libc::timespec { tv_sec: 0, tv_nsec: 0 });
    // SAFETY: `clock` is a valid place for the result.
    let is_found = unsafe { libc::clock_getcpuclockid(pid.as_raw_nonzero().get(), &raw mut clock) } == 0;
    // SAFETY: `time` is a valid place for the result.
    if !is_found || unsafe { libc::clock_gettime(clock, &raw mut time) } != 0 {
        return Err(Error::failed(format!("cannot read the CPU time of process {}", pid.as_raw_nonzero())));
    }
    Ok(Duration::new(time.tv_sec as u64, time.tv_nsec as u32))
}
