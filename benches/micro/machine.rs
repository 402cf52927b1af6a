//! Thread pinning and memory checks.

use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use std::sync::OnceLock;

/// Returns the CPUs that this process may use. The list is cached before any thread is pinned.
fn cpus() -> &'static [usize] {
    static CPUS: OnceLock<Vec<usize>> = OnceLock::new();
    CPUS.get_or_init(|| {
        let allowed = sched_getaffinity(None).expect("failed to read the CPU affinity");
        (0..CpuSet::MAX_CPU).filter(|cpu| allowed.is_set(*cpu)).collect()
    })
}

/// Pins the calling thread to the consumer's CPU. Single-threaded cases also use this CPU.
pub fn pin_consumer() {
    pin(cpus()[1 % cpus().len()]);
}

/// Pins the calling thread to the CPU for producer number `index`. CPUs are assigned round-robin, with the consumer's
/// CPU last.
pub fn pin_producer(index: usize) {
    let cpus = cpus();
    let others = cpus.iter().take(1).chain(cpus.iter().skip(2)).chain(cpus.iter().skip(1).take(1));
    if let Some(cpu) = others.cycle().nth(index) {
        pin(*cpu);
    }
}

fn pin(cpu: usize) {
    let mut set = CpuSet::new();
    set.set(cpu);
    sched_setaffinity(None, &set).expect("failed to set the CPU affinity");
}

/// Returns an error if less than `bytes` of memory is available.
pub fn has_memory(bytes: u64) -> Result<(), String> {
    let text = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let line = text.lines().find_map(|line| line.strip_prefix("MemAvailable:"));
    let available = line.and_then(|rest| rest.split_whitespace().next()?.parse::<u64>().ok());
    match available.map(|kib| kib * 1024) {
        Some(available) if available < bytes => Err(format!(
            "only {} MiB of memory is available, but the deduplication tables need {} MiB; use --quick for \
             smaller tables",
            available >> 20,
            bytes >> 20
        )),
        _ => Ok(()),
    }
}

/// Returns the number of bytes allocated on the heap, including allocator overhead.
pub fn heap_bytes() -> u64 {
    // SAFETY: `mallinfo2` only reads allocator statistics, and glibc takes the necessary locks.
    let info = unsafe { libc::mallinfo2() };
    (info.uordblks + info.hblkhd) as u64
}
