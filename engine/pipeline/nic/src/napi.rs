//! Threaded NAPI: the kernel polls an interface in dedicated threads, which can be pinned, instead of in softirqs.
//!
//!
//! - **Thread**: control, after the XDP program is attached. Some drivers, such as veth, only create their NAPI
//!   contexts at that point, and silently ignore the setting before.
//! - **Invariant**: dropping [`NapiThreads`] restores the interface's original setting, and must happen before the
//!   program is detached. If the engine is killed, a helper shell restores the setting.

use std::fs;
use std::io;
use std::os::fd::BorrowedFd;
use std::time::{Duration, Instant};

use rustix::io::Errno;
use rustix::process::Pid;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

use super::Interface;
use super::setting::Setting;

const LOG_TARGET: &str = "eventstream::nic::napi";

/// Interval between checks of the threads' CPU affinity.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A pinned NAPI kernel thread.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NapiThread {
    pub name: String,
    pub cpu: u32,
}

/// The NAPI threads of an interface.
#[derive(Debug)]
pub struct NapiThreads {
    threaded: Setting,
    pub pinned: Vec<NapiThread>,
    /// The PID of each thread in `pinned`.
    pids: Vec<Pid>,
    next_check: Instant,
}

impl NapiThreads {
    /// Checks that this process may change the interface's setting.
    pub fn check(interface: &Interface) -> Result<(), String> {
        let path = Setting::path(interface, "threaded")?;
        fs::File::options().write(true).open(&path).map(drop).map_err(|error| format!("{}: {error}", path.display()))
    }

    /// Makes the kernel poll the interface in threads, and pins them to `cpus` in the order of the queues.
    ///
    /// Some drivers only allow that to be switched while an XDP program is attached. `program` is its BPF link, which is
    /// kept open until the setting is restored.
    pub fn pin(interface: &Interface, cpus: &[u32], program: Option<BorrowedFd<'_>>) -> Result<Self, String> {
        let threaded = Setting::change(interface, "threaded", "1", program)?;
        let mut threads = Self { threaded, pinned: Vec::new(), pids: Vec::new(), next_check: Instant::now() };
        threads.pin_all(&interface.name, cpus)?;
        Ok(threads)
    }

    /// Pins the threads again if one has exited or moved to another CPU. Drivers replace the threads when the link goes
    /// down and up. A new thread also resets its affinity when it first runs, which may be after it was pinned.
    pub fn keep(&mut self, interface: &Interface, cpus: &[u32]) {
        let now = Instant::now();
        if now < self.next_check || !interface.is_up {
            return;
        }
        self.next_check = now + CHECK_INTERVAL;
        let is_in_place = self.pids.iter().zip(&self.pinned).all(|(pid, thread)| is_on(*pid, thread.cpu));
        if !is_in_place && let Err(error) = self.pin_all(&interface.name, cpus) {
            tracing::debug!(target: LOG_TARGET, %error, "cannot re-pin the NAPI threads; retrying every second");
        }
    }

    /// Restores the interface's original setting. Some drivers, such as veth, refuse that while the interface is down or has no XDP program.
    pub fn restore(&self) -> io::Result<()> {
        self.threaded.restore()
    }

    fn pin_all(&mut self, interface: &str, cpus: &[u32]) -> Result<(), String> {
        let (mut pinned, mut pids) = (Vec::new(), Vec::new());
        for (_, name, pid) in threads_of(interface) {
            let Some(&cpu) = cpus.iter().cycle().nth(pinned.len()) else { return Ok(()) };
            if pin(pid, cpu).map_err(|error| format!("cannot pin {name} to CPU {cpu}: {error}"))? {
                pinned.push(NapiThread { name, cpu });
                pids.push(pid);
            }
        }
        if pinned.is_empty() {
            return Err(format!("the kernel created no NAPI threads for {interface}"));
        }
        (self.pinned, self.pids) = (pinned, pids);
        Ok(())
    }
}

/// Returns the number, name and PID of each of the interface's NAPI threads. They are sorted by number, which matches
/// the queue order.
fn threads_of(interface: &str) -> Vec<(u32, String, Pid)> {
    let thread = |entry: fs::DirEntry| {
        let pid = Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)?;
        let name = fs::read_to_string(entry.path().join("comm")).ok()?.trim().to_owned();
        Some((number_in(&name, interface)?, name, pid))
    };
    let mut found: Vec<_> = fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(thread).collect();
    found.sort_unstable_by_key(|(number, ..)| *number);
    found
}

/// Parses the number from a thread name such as `napi/eth0-8193`, if the thread belongs to `interface`.
fn number_in(name: &str, interface: &str) -> Option<u32> {
    name.strip_prefix("napi/")?.strip_prefix(interface)?.strip_prefix('-')?.parse().ok()
}

/// Pins a thread to `cpu`. Returns `false` if the thread has exited, which old NAPI threads do shortly after the
/// setting changes.
fn pin(pid: Pid, cpu: u32) -> Result<bool, String> {
    let mut wanted = CpuSet::new();
    if cpu as usize >= CpuSet::MAX_CPU {
        return Err("there is no such CPU".to_owned());
    }
    wanted.set(cpu as usize);
    match sched_setaffinity(Some(pid), &wanted) {
        Ok(()) => Ok(true),
        Err(Errno::SRCH) => Ok(false),
        Err(error) => Err(error.to_string()),
    }
}

fn is_on(pid: Pid, cpu: u32) -> bool {
    sched_getaffinity(Some(pid)).is_ok_and(|cpus| cpus.count() == 1 && cpus.is_set(cpu as usize))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn threads_are_identified_by_name() {
        assert_eq!(number_in("napi/eth0-8193", "eth0"), Some(8193));
        for (name, interface) in
            [("napi/eth01-8193", "eth0"), ("napi/eth0-8193", "eth"), ("napi/eth0-", "eth0"), ("eth0-1", "eth0")]
        {
            assert_eq!(number_in(name, interface), None, "{name} {interface}");
        }
    }

    #[test]
    fn error_names_an_interface_missing_from_sysfs() {
        let mut loopback = Interface::named("lo").unwrap();
        loopback.index += 1000;
        let error = NapiThreads::pin(&loopback, &[0], None).unwrap_err();
        assert_eq!(error, "sysfs belongs to a different network namespace than lo");
    }
}
