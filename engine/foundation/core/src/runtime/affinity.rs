//! CPU affinity and priority, which keep other work from delaying the data threads.

use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

/// Restricts the calling thread, and any threads that it later spawns, to `cpus`.
pub fn confine(cpus: &[u32]) -> Result<(), String> {
    let mut set = CpuSet::new();
    // Skip CPU numbers that do not fit in the set.
    let capacity = CpuSet::MAX_CPU;
    cpus.iter().filter(|cpu| (**cpu as usize) < capacity).for_each(|cpu| set.set(*cpu as usize));
    sched_setaffinity(None, &set).map_err(|error| format!("cannot restrict the thread to CPUs {cpus:?}: {error}"))
}

/// Restricts the calling thread until it is dropped. The threads that were spawned meanwhile stay restricted.
pub struct Confinement(CpuSet);

impl Confinement {
    pub fn to(cpus: &[u32]) -> Result<Self, String> {
        let before = sched_getaffinity(None).map_err(|error| format!("cannot read the thread's CPUs: {error}"))?;
        confine(cpus).map(|()| Self(before))
    }
}

impl Drop for Confinement {
    fn drop(&mut self) {
        let _ = sched_setaffinity(None, &self.0);
    }
}

/// The nice value of data threads.
const NICENESS: i32 = -10;

/// Raises the thread's priority above other work on its core. An rx ring only holds a few milliseconds of packets,
/// which is about one time slice. Does nothing if the process lacks the privilege.
pub fn raise_priority() {
    // On Linux, pid 0 refers to the calling thread, although POSIX specifies the process; see setpriority(2).
    let _ = rustix::process::setpriority_process(None, NICENESS);
}
