//! Threaded NAPI: the kernel polls an interface in dedicated threads, which can be pinned, instead of in softirqs.
//!
//!
//! - **Thread**: control, after the XDP program is attached. Some drivers, such as veth, only create their NAPI
//!   contexts at that point, and silently ignore the setting before.
//! - **Invariant**: dropping [`NapiThreads`] restores the interface's original setting, and must happen before the
//!   program is detached. If the engine is killed, a helper shell restores the setting.

use std::fs::{self, File};
use std::io;
use std::os::fd::BorrowedFd;
use std::os::unix::fs::FileExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use rustix::io::Errno;
use rustix::process::Pid;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

use super::Interface;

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
    /// The interface's `threaded` file in sysfs. It is kept open, because its path changes when the interface is renamed.
    switch: File,
    before: String,
    /// A helper shell that restores the setting if this process is killed.
    guard: Option<Child>,
    pub pinned: Vec<NapiThread>,
    /// The PID of each thread in `pinned`.
    pids: Vec<Pid>,
    next_check: Instant,
}

impl NapiThreads {
    /// Makes the kernel poll the interface in threads, and pins them to `cpus` in the order of the queues.
    pub fn pin(interface: &Interface, cpus: &[u32]) -> Result<Self, String> {
        Self::pin_while_attached(interface, cpus, None)
    }

    /// Like [`pin`](Self::pin), for drivers that only accept the setting while an XDP program is attached. `program`
    /// keeps it attached until the setting is restored.
    pub fn pin_while_attached(
        interface: &Interface,
        cpus: &[u32],
        program: Option<BorrowedFd<'_>>,
    ) -> Result<Self, String> {
        let directory = PathBuf::from("/sys/class/net").join(&interface.name);
        let index = fs::read_to_string(directory.join("ifindex")).unwrap_or_default();
        if index.trim().parse() != Ok(interface.index) {
            return Err(format!("sysfs belongs to a different network namespace than {}", interface.name));
        }
        let path = directory.join("threaded");
        let failed = |error| format!("{}: {error}", path.display());
        let switch = File::options().read(true).write(true).open(&path).map_err(failed)?;
        let before = read_switch(&switch).map_err(failed)?;
        let guard = guard(&switch, &before, program)
            .inspect_err(|error| {
                let interface = &interface.name;
                tracing::warn!(
                    target: LOG_TARGET, %interface, %error,
                    "cannot start sh: if the engine is killed, the interface keeps its NAPI threads"
                );
            })
            .ok();
        // From here on, an error restores the setting on drop.
        let mut threads =
            Self { switch, before, guard, pinned: Vec::new(), pids: Vec::new(), next_check: Instant::now() };
        threads.switch.write_all_at(b"1", 0).map_err(failed)?;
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
        match read_switch(&self.switch) {
            Ok(now) if now != self.before => self.switch.write_all_at(self.before.as_bytes(), 0),
            // Reading fails once the interface has been deleted.
            _ => Ok(()),
        }
    }

    fn pin_all(&mut self, interface: &str, cpus: &[u32]) -> Result<(), String> {
        let (mut pinned, mut pids) = (Vec::new(), Vec::new());
        for (_, name, pid) in threads_of(interface) {
            let Some(&cpu) = cpus.iter().cycle().nth(pinned.len()) else { return Ok(()) };
            if pin(pid, cpu).map_err(|error| format!("{name} cannot be pinned to cpu {cpu}: {error}"))? {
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

impl Drop for NapiThreads {
    fn drop(&mut self) {
        if let Err(error) = self.restore() {
            tracing::warn!(
                target: LOG_TARGET, %error,
                "cannot restore the interface's NAPI setting; when it is up, write {} to /sys/class/net/NAME/threaded", self.before
            );
        }
        if let Some(mut guard) = self.guard.take() {
            // This fails only if the shell has already exited.
            let _ = guard.kill();
            let _ = guard.wait();
        }
    }
}

fn read_switch(switch: &File) -> io::Result<String> {
    let mut text = [0; 16];
    let length = switch.read_at(&mut text, 0)?;
    Ok(String::from_utf8_lossy(&text[..length]).trim().to_owned())
}

/// Starts a shell that restores the setting when its stdin closes, which happens however this process exits. Until
/// then, the shell holds `program` open to keep it attached.
fn guard(switch: &File, before: &str, program: Option<BorrowedFd<'_>>) -> io::Result<Child> {
    const SCRIPT: &str = r#"trap "" HUP INT TERM; read -r _; echo "$1" >&2"#;
    let mut command = Command::new("sh");
    command.args(["-c", SCRIPT, "eventstream-napi-guard", before]).stderr(switch.try_clone()?).process_group(0);
    let kept_open = program.map(|program| program.try_clone_to_owned()).transpose()?;
    command.stdin(Stdio::piped()).stdout(kept_open.map_or_else(Stdio::null, Stdio::from)).spawn()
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
        let error = NapiThreads::pin(&loopback, &[0]).unwrap_err();
        assert_eq!(error, "sysfs belongs to a different network namespace than lo");
    }
}
