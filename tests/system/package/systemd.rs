//! Boots a root file system with real systemd as PID 1 of a container.
//!
//! The container has its own PID, mount, network, IPC, UTS and cgroup namespaces, a new control group without
//! controllers, and a private `/dev`. `/sys` and `/proc/sys` are read-only, and none of the distribution's boot units run.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use eventstream_support::process::{Process, capture, child_command, tool};
use eventstream_support::{Error, Result, wait};
use eventstream_tests::client::WAIT_TIMEOUT;

use super::root::Root;

const JOIN: &str = r#"echo $$ > "$0/cgroup.procs" && exec unshare --pid --fork --kill-child --mount --net --ipc --uts \
    --cgroup sh -c "$1" boot "$2""#;

const BOOT: &str = r#"set -e; mount --bind "$1" "$1"; cd "$1"
    mount -t proc proc proc; mount --bind -o ro proc/sys proc/sys
    mount -t sysfs -o ro sysfs sys; mount -t cgroup2 cgroup2 sys/fs/cgroup
    mount -t tmpfs -o mode=755 tmpfs dev; mount -t tmpfs -o mode=755 tmpfs run
    for device in null zero full random urandom tty; do touch dev/$device; mount --bind /dev/$device dev/$device; done
    mkdir dev/pts dev/shm; mount -t devpts -o newinstance devpts dev/pts; ln -s pts/ptmx dev/ptmx
    pivot_root . mnt; umount --lazy /mnt; mount --make-rshared /
    exec setpriv --bounding-set -sys_module,-sys_time,-sys_rawio,-syslog \
        env -i container=test /lib/systemd/systemd --unit=basic.target"#;

/// A running container. Dropping it kills its processes and removes its control group.
pub struct Systemd {
    process: Process,
    cgroup: PathBuf,
    /// The host's id of the container's PID 1.
    pub pid: String,
}

impl Systemd {
    pub fn boot(root: &Root) -> Result<Self> {
        for entry in fs::read_dir(root.path("lib/systemd/system")).into_iter().flatten().flatten() {
            if entry.path().extension().is_some_and(|extension| extension == "wants") {
                fs::remove_dir_all(entry.path()).unwrap();
            }
        }
        // Tests boot their containers in parallel.
        let cgroup = own_cgroup()?.join(format!("eventstream-test-{:08x}", fastrand::u32(..)));
        fs::create_dir(&cgroup).map_err(|error| Error::of_io(&cgroup.display().to_string(), &error))?;
        let mut command = child_command("sh");
        command.args(["-c", JOIN]).arg(&cgroup).arg(BOOT).arg(root.path("")).stdin(Stdio::null());
        let mut this = Self { process: Process::spawn(&mut command).unwrap(), cgroup, pid: String::new() };
        let has_booted = || booted_pid(&this.cgroup).map(|pid| this.pid = pid).is_some();
        this.process.ready_when(WAIT_TIMEOUT, has_booted).map_err(|_| Error::failed("systemd did not boot"))?;
        Ok(this)
    }

    /// Runs a command in the container, and returns its output.
    pub fn run(&self, arguments: &[&str]) -> String {
        self.try_run(arguments).unwrap_or_else(|error| panic!("{error}"))
    }

    pub fn try_run(&self, arguments: &[&str]) -> Result<String> {
        run_beside(&self.pid, arguments)
    }
}

impl Drop for Systemd {
    fn drop(&mut self) {
        self.process.kill();
        // The kernel kills the container's other processes asynchronously.
        wait::until(WAIT_TIMEOUT, 20, || remove_cgroup(&self.cgroup).is_ok());
    }
}

/// Returns the host's id of the container's PID 1, once it has booted.
fn booted_pid(cgroup: &Path) -> Option<String> {
    // Only systemd creates this group, so commands are never run before the root has changed.
    let members = fs::read_to_string(cgroup.join("init.scope/cgroup.procs")).ok()?;
    let is_systemd = |pid: &&str| fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|name| name == "systemd\n");
    let pid = members.lines().find(is_systemd)?;
    run_beside(pid, &["systemctl", "is-active", "basic.target"]).is_ok().then(|| pid.to_owned())
}

fn run_beside(pid: &str, arguments: &[&str]) -> Result<String> {
    let mut command = tool("nsenter");
    command.args(["--target", pid, "--mount", "--pid", "--net", "--root", "--wd"]).args(arguments);
    capture(command.env_clear().env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin"))
}

/// Returns this process's directory in the unified hierarchy.
fn own_cgroup() -> Result<PathBuf> {
    let mounts = fs::read_to_string("/proc/self/mounts").unwrap_or_default();
    let mount = mounts.lines().find(|line| line.split(' ').nth(2) == Some("cgroup2"));
    let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let found =
        mount.and_then(|line| line.split(' ').nth(1)).zip(groups.lines().find_map(|line| line.strip_prefix("0::/")));
    let (mount, group) = found.ok_or_else(|| Error::Prerequisites("the host has no cgroup2 file system".into()))?;
    Ok(Path::new(mount).join(group))
}

fn remove_cgroup(directory: &Path) -> std::io::Result<()> {
    let children = fs::read_dir(directory)?.flatten().map(|entry| entry.path()).filter(|path| path.is_dir());
    children.into_iter().try_for_each(|child| remove_cgroup(&child))?;
    fs::remove_dir(directory)
}
