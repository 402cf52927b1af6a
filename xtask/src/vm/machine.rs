//! The emulated machine. It has four CPUs on two NUMA nodes, and each node has a [`Nic`]. The two NICs are
//! connected to each other. The arm64 machine has one node, because it needs firmware to place a NIC on another.
//!
//! Software emulation runs on any host, but is only suitable for functional tests, not for performance measurements.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{ChildStdout, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use eventstream_support::debian::Suite;
use eventstream_support::process::{Process, capture, child_command, find_program};
use eventstream_support::{Error, Result};

use super::kernel::Release;
use super::nic::{Nic, VIRTIO};

/// Boot timeout. A boot takes 15 to 40 s on an idle host.
const BOOT_LIMIT: Duration = Duration::from_secs(150);
/// Maximum number of boot attempts. A few percent of boots fail because of emulator bugs, before any project code runs.
const BOOTS_MAX: u32 = 3;
/// The Debian suite that provides QEMU and BusyBox.
pub const SUITE: &str = "bookworm";
/// The CPU of Graviton2 and Ampere Altra.
pub const ARM64_CPU: &str = "neoverse-n1";
const MEMORY_MIB: u32 = 1_536;
const READY: &str = "GUEST-READY";

/// How the guest's console is connected.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Console {
    /// The console output is captured, and the guest receives no input.
    Read,
    /// The console is attached to the terminal, and all input goes to the guest.
    Joined,
}

/// A QEMU installation, and the NIC that it emulates.
pub struct Emulator {
    is_arm64: bool,
    nic: Nic,
    program: PathBuf,
    /// The directory with QEMU's libraries and data, if it was unpacked from a package.
    unpacked: Option<PathBuf>,
}

/// A guest that has booted.
pub struct Guest {
    emulator: Process,
    console: BufReader<ChildStdout>,
    _initrd: Option<Initrd>,
}

/// A temporary initramfs file, which is deleted on drop.
struct Initrd(PathBuf);

impl Drop for Initrd {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.0);
    }
}

impl Emulator {
    /// Finds a QEMU with the NIC on the host, or unpacks its package into the cache.
    pub fn find(release: Release, nic: Nic) -> Result<Self> {
        let is_arm64 = release.is_arm64();
        let [name, directory, package] = if is_arm64 {
            ["qemu-system-aarch64", "qemu-arm", "qemu-system-arm"]
        } else {
            ["qemu-system-x86_64", "qemu", "qemu-system-x86"]
        };
        // The other models are connected to an igb, which came with QEMU 8.
        let has_igb = |program: &PathBuf| {
            capture(Command::new(program).args(["-device", "help"])).is_ok_and(|list| list.contains("\"igb\""))
        };
        if let Some(program) = find_program(name).filter(|program| nic == VIRTIO || has_igb(program)) {
            return Ok(Self { is_arm64, nic, program, unpacked: None });
        }
        let suite = if nic == VIRTIO { Suite::open(SUITE) } else { Suite::with_backports(SUITE) }?;
        let unpacked = suite.programs(directory, &[package])?;
        Ok(Self { is_arm64, nic, program: unpacked.join("usr/bin").join(name), unpacked: Some(unpacked) })
    }

    /// Boots a guest and waits until it reports that it is ready. Retries failed boots.
    pub fn boot(&self, cache: &Path, kernel: &Path, initrd: &[u8], console: Console) -> Result<Guest> {
        static BOOTS: AtomicU32 = AtomicU32::new(0);
        let path = cache.join(format!("initrd-{}-{}", std::process::id(), BOOTS.fetch_add(1, Ordering::Relaxed)));
        let written = File::create(&path).and_then(|mut file| file.write_all(initrd));
        written.map_err(|error| Error::of_io(&path.display().to_string(), &error))?;
        let initrd = Initrd(path);
        for attempt in 1..=BOOTS_MAX {
            match self.attempt(kernel, &initrd.0, console)? {
                Ok(guest) => return Ok(Guest { _initrd: Some(initrd), ..guest }),
                Err(last) => {
                    println!("    boot attempt {attempt} of {BOOTS_MAX} failed; last console line: {last}");
                }
            }
        }
        Err(Error::failed("the emulated machine failed to boot"))
    }

    /// Makes one boot attempt. If the guest exits before it is ready, the inner error holds the last console line.
    fn attempt(&self, kernel: &Path, initrd: &Path, console: Console) -> Result<std::result::Result<Guest, String>> {
        let mut command = self.command(kernel, initrd);
        if console == Console::Joined {
            // Only the terminal's foreground group may read from it.
            let group = rustix::process::getpgrp().as_raw_nonzero().get();
            command.stdin(Stdio::inherit()).process_group(group);
        }
        let (emulator, console) = Process::spawn_piped(&mut command)?;
        let mut guest = Guest { emulator: emulator.graceful(Duration::from_secs(5)), console, _initrd: None };
        let started = Instant::now();
        let mut last = String::new();
        // A crash closes the console, but a hang produces no output and needs a watchdog.
        let watchdog = guest.kill_after(BOOT_LIMIT);
        while let Some(line) = guest.line() {
            if line.contains(READY) {
                watchdog.disarm();
                println!("    {} after {:.0} s", line.trim(), started.elapsed().as_secs_f64());
                return Ok(Ok(guest));
            }
            last = line;
        }
        Ok(Err(last))
    }

    fn command(&self, kernel: &Path, initrd: &Path) -> Command {
        // Use a private network namespace, so that the bridge is isolated and disappears when the emulator exits.
        const NETWORK: &str = "set -e; ip link set lo up; ip link add br0 type bridge mcast_snooping 0; ip link set br0 up; \
            for tap in t0 t1; do ip tuntap add $tap mode tap multi_queue vnet_hdr; ip link set $tap mtu 9001 txqueuelen 10000 master br0 up; \
            done; exec \"$@\"";
        let mut command = child_command("unshare");
        command.args(["--user", "--map-root-user", "--net", "sh", "-c", NETWORK, "guest"]).arg(&self.program);
        if let Some(unpacked) = &self.unpacked {
            let libraries = ["usr/lib/x86_64-linux-gnu", "lib/x86_64-linux-gnu"]
                .map(|place| unpacked.join(place).display().to_string());
            command.env("LD_LIBRARY_PATH", libraries.join(":"));
            command.env("QEMU_MODULE_DIR", unpacked.join("usr/lib/x86_64-linux-gnu/qemu"));
            for data in ["usr/share/qemu", "usr/share/seabios"] {
                command.arg("-L").arg(unpacked.join(data));
            }
        }
        command.args(["-nodefaults", "-no-user-config", "-display", "none", "-no-reboot"]);
        let [machine, cpu, options] = if self.is_arm64 {
            ["virt,gic-version=3", ARM64_CPU, "console=ttyAMA0 hugepages=8"]
        } else {
            ["q35", "max", "console=ttyS0 hugepages=32"]
        };
        command.args(["-machine", machine, "-accel", "tcg,thread=multi", "-cpu", cpu, "-smp", "4,sockets=2,cores=2"]);
        command.args(["-m", &format!("{}M", 2 * MEMORY_MIB)]);
        command.args(["-chardev", "stdio,id=console,signal=off", "-serial", "chardev:console"]);
        command.arg("-kernel").arg(kernel).arg("-initrd").arg(initrd);
        command.args(["-append", &format!("{options} quiet panic=-1 mitigations=off")]);
        for node in 0..2 {
            let (first, last, bus) = (node * 2, node * 2 + 1, 64 + 64 * node);
            let mut port = format!("pcie-root-port,id=port{node},chassis={0},slot={0}", node + 1);
            if !self.is_arm64 {
                command.args(["-object", &format!("memory-backend-ram,id=memory{node},size={MEMORY_MIB}M")]);
                command.args(["-numa", &format!("node,nodeid={node},cpus={first}-{last},memdev=memory{node}")]);
                command.args(["-device", &format!("pxb-pcie,id=bus{node},bus=pcie.0,bus_nr={bus},numa_node={node}")]);
                port += &format!(",bus=bus{node}");
            }
            command.args(["-device", &port]);
            command.args(self.nic.arguments(node));
        }
        command
    }
}

/// Kills the emulator unless it is disarmed in time.
struct Watchdog(std::sync::mpsc::Sender<()>);

impl Watchdog {
    fn disarm(self) {
        let _ = self.0.send(());
    }
}

impl Guest {
    /// Starts a watchdog that kills the guest after `limit`, unless it is disarmed or dropped first.
    fn kill_after(&self, limit: Duration) -> Watchdog {
        let (sender, receiver) = std::sync::mpsc::channel();
        let process = self.emulator.pid();
        std::thread::spawn(move || {
            if receiver.recv_timeout(limit) == Err(std::sync::mpsc::RecvTimeoutError::Timeout) {
                let _ = rustix::process::kill_process(process, rustix::process::Signal::KILL);
            }
        });
        Watchdog(sender)
    }

    /// Returns the next console line, or `None` once the guest has exited.
    fn line(&mut self) -> Option<String> {
        let mut bytes = Vec::new();
        let count = self.console.read_until(b'\n', &mut bytes).ok()?;
        (count > 0).then(|| String::from_utf8_lossy(&bytes).trim_end().to_owned())
    }

    /// Returns the console lines until the guest exits. Kills the guest after `limit`.
    pub fn lines(mut self, limit: Duration) -> impl Iterator<Item = String> {
        let watchdog = self.kill_after(limit);
        std::iter::from_fn(move || {
            let _armed = &watchdog;
            self.line()
        })
    }

    /// Copies the console output to stdout until the guest exits.
    pub fn relay(mut self) -> io::Result<()> {
        let screen = io::stdout();
        loop {
            let bytes = self.console.fill_buf()?;
            if bytes.is_empty() {
                return Ok(());
            }
            match rustix::io::write(&screen, bytes) {
                Ok(count) => self.console.consume(count),
                // QEMU puts the terminal, which we share with it, into non-blocking mode.
                Err(rustix::io::Errno::AGAIN) => std::thread::sleep(Duration::from_millis(10)),
                Err(error) => return Err(error.into()),
            }
        }
    }
}
