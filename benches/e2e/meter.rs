//! Measures a receiver's CPU time and memory. The engine and every baseline are measured by this same code.
//!
//! The kernel normally receives packets in a softirq, whose time is not charged to the receiver. With threaded NAPI, a
//! kernel thread does that work instead: the driver's poll, the XDP program, the copy into the UMEM, and the IP and UDP
//! stack. [`Napi`] enables it, and [`Meter`] adds the thread's CPU time to that of the receiver's processes.

use std::fs;
use std::time::{Duration, Instant};

use eventstream_support::process::{self, Process};
use eventstream_support::signals::Stop;
use eventstream_support::{Error, Result};
use rustix::process::Pid;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

/// Sampling interval for idle detection. A receiver is idle if it uses less than 10% of a CPU over one interval.
const IDLE_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum time to wait for a receiver to become idle. The engine may have gigabytes to compress.
const IDLE_TIMEOUT: Duration = Duration::from_secs(180);
/// Maximum length of a thread name on older kernels, which truncate longer names.
const THREAD_NAME_BYTES: usize = 15;

/// The resources that a receiver used during a load.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Usage {
    /// User and system time of all threads.
    pub process_seconds: f64,
    /// CPU time of the NAPI threads. `None` on loopback, which has none.
    pub kernel_seconds: Option<f64>,
    /// Time for which the receiver stayed busy after the load.
    pub drain_seconds: f64,
    /// Resident memory before the load.
    pub idle_bytes: u64,
    /// Peak resident memory.
    pub peak_bytes: u64,
}

impl Usage {
    pub fn seconds(&self) -> f64 {
        self.process_seconds + self.kernel_seconds.unwrap_or(0.0)
    }
}

/// Threaded NAPI on one interface. Dropping it restores the previous settings.
pub struct Napi {
    file: String,
    previous: String,
    /// The NAPI threads, each with its previous affinity.
    threads: Vec<(Pid, CpuSet)>,
}

impl Napi {
    /// Enables threaded NAPI and pins its threads to `cpu`. Call this after the receiver has started, because attaching
    /// an XDP program can replace the interface's NAPI instances.
    pub fn pin(iface: &str, cpu: usize) -> Result<Self> {
        let file = format!("/sys/class/net/{iface}/threaded");
        let failed =
            |error| Error::of_io(&format!("cannot enable threaded NAPI (Linux 5.12 or later) in {file}"), &error);
        let previous = fs::read_to_string(&file).map_err(failed)?;
        fs::write(&file, "1").map_err(failed)?;
        let mut napi = Self { file, previous, threads: Vec::new() };
        let mut only = CpuSet::new();
        only.set(cpu);
        for thread in napi_threads(iface) {
            let pinned = sched_getaffinity(Some(thread))
                .and_then(|before| sched_setaffinity(Some(thread), &only).map(|()| before));
            let what = format!("cannot pin a NAPI thread of {iface} to CPU {cpu}");
            napi.threads.push((thread, pinned.map_err(|error| Error::of_io(&what, &error.into()))?));
        }
        if napi.threads.is_empty() {
            return Err(Error::failed(format!("{iface} has no NAPI thread; on veth, run `ethtool -K {iface} gro on`")));
        }
        Ok(napi)
    }
}

impl Drop for Napi {
    fn drop(&mut self) {
        for (thread, affinity) in &self.threads {
            let _ = sched_setaffinity(Some(*thread), affinity);
        }
        let _ = fs::write(&self.file, &self.previous);
    }
}

/// Returns the kernel threads named `napi/IFACE-ID`.
fn napi_threads(iface: &str) -> Vec<Pid> {
    let prefix = format!("napi/{iface}-");
    let thread = |entry: fs::DirEntry| {
        let pid = Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)?;
        let name = fs::read_to_string(entry.path().join("comm")).ok()?;
        let name = name.trim_end();
        (name.starts_with(&prefix) || (name.len() == THREAD_NAME_BYTES && prefix.starts_with(name))).then_some(pid)
    };
    fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(thread).collect()
}

/// Returns the child processes of `parents`, such as a collector's plugins.
fn children(parents: &[Pid]) -> Vec<Pid> {
    let child = |entry: fs::DirEntry| {
        let pid = Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)?;
        let status = fs::read_to_string(entry.path().join("status")).ok()?;
        let parent = status.lines().find_map(|line| line.strip_prefix("PPid:"))?.trim().parse().ok()?;
        parents.contains(&Pid::from_raw(parent)?).then_some(pid)
    };
    fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(child).collect()
}

fn cpu_seconds(processes: &[Pid]) -> Result<f64> {
    processes.iter().map(|pid| Ok(process::cpu_time(*pid)?.as_secs_f64())).sum()
}

/// Waits until `processes` are idle, then returns their CPU time in seconds.
pub fn wait_until_idle(processes: &[Pid], stop: &Stop) -> Result<f64> {
    let deadline = Instant::now() + IDLE_TIMEOUT;
    loop {
        let before = cpu_seconds(processes)?;
        if !process::sleep(IDLE_INTERVAL, stop) {
            return Err(Error::failed("interrupted"));
        }
        let now = cpu_seconds(processes)?;
        if now - before < IDLE_INTERVAL.as_secs_f64() / 10.0 {
            return Ok(now);
        }
        if Instant::now() > deadline {
            return Err(Error::failed(format!("the receiver is still busy after {IDLE_TIMEOUT:?} without load")));
        }
    }
}

/// A measurement in progress.
pub struct Meter {
    processes: Vec<Pid>,
    napi_threads: Vec<Pid>,
    /// CPU time of the processes and the NAPI threads when the measurement started, in seconds.
    before: [f64; 2],
    idle_bytes: u64,
}

impl Meter {
    /// Starts measuring once the receiver has finished starting up.
    pub fn start<'a>(
        processes: impl IntoIterator<Item = &'a Process>,
        napi: Option<&Napi>,
        stop: &Stop,
    ) -> Result<Self> {
        let processes: Vec<Pid> = processes.into_iter().map(Process::pid).collect();
        let napi_threads = napi.iter().flat_map(|napi| &napi.threads).map(|(thread, _)| *thread).collect();
        let mut meter = Self { processes, napi_threads, before: [0.0; 2], idle_bytes: 0 };
        meter.wait_until_idle(stop)?;
        meter.processes.extend(children(&meter.processes));
        meter.before = meter.wait_until_idle(stop)?;
        meter.idle_bytes = meter.memory("VmRSS:")?;
        Ok(meter)
    }

    /// Waits until the receiver has drained its queues, and returns its usage since the start.
    pub fn finish(&self, stop: &Stop) -> Result<Usage> {
        let began = Instant::now();
        let [process, kernel] = self.wait_until_idle(stop)?;
        Ok(Usage {
            drain_seconds: began.elapsed().saturating_sub(IDLE_INTERVAL).as_secs_f64(),
            process_seconds: process - self.before[0],
            kernel_seconds: (!self.napi_threads.is_empty()).then_some(kernel - self.before[1]),
            idle_bytes: self.idle_bytes,
            peak_bytes: self.peak_bytes()?,
        })
    }

    pub fn peak_bytes(&self) -> Result<u64> {
        self.memory("VmHWM:")
    }

    /// Waits until the processes are idle, then returns the CPU time of the processes and the NAPI threads, in seconds.
    fn wait_until_idle(&self, stop: &Stop) -> Result<[f64; 2]> {
        Ok([wait_until_idle(&self.processes, stop)?, cpu_seconds(&self.napi_threads)?])
    }

    /// Sums a field of `/proc/PID/status` over the processes, in bytes.
    fn memory(&self, field: &str) -> Result<u64> {
        self.processes.iter().map(|pid| process::memory_bytes(*pid, field)).sum()
    }
}
