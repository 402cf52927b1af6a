//! CPU affinity for keeping other threads off the data threads' CPUs.

/// Restricts the calling thread, and any threads that it later spawns, to `cpus`.
pub fn confine(cpus: &[u32]) -> Result<(), String> {
    let mut set = rustix::thread::CpuSet::new();
    // Skip CPU numbers that do not fit in the set.
    let capacity = rustix::thread::CpuSet::MAX_CPU;
    cpus.iter().filter(|cpu| (**cpu as usize) < capacity).for_each(|cpu| set.set(*cpu as usize));
    rustix::thread::sched_setaffinity(None, &set)
        .map_err(|error| format!("cannot restrict the thread to CPUs {cpus:?}: {error}"))
}
