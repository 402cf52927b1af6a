//! Keeps all other threads off the data threads' CPUs.

/// Confines the calling thread, and threads that it creates from now on, to `cpus`.
pub fn confine(cpus: &[u32]) -> Result<(), String> {
    let mut set = rustix::thread::CpuSet::new();
    // The set ignores numbers that it has no room for.
    let room = rustix::thread::CpuSet::MAX_CPU;
    cpus.iter().filter(|cpu| (**cpu as usize) < room).for_each(|cpu| set.set(*cpu as usize));
    rustix::thread::sched_setaffinity(None, &set).map_err(|error| format!("cannot run on CPUs {cpus:?} only: {error}"))
}
