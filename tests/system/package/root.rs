//! A fresh Debian root file system: the host's release, with the essential packages and the engine's dependencies.
//!
//! It is built once from the host's mirror and cached as an archive. Nothing is installed on the host.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Mutex, PoisonError};

use eventstream_support::debian::Suite;
use eventstream_support::process::{Process, capture, child_command, target_directory, tool};
use eventstream_support::{Error, Result};
use tempfile::TempDir;

/// The dependencies of our packages, and systemd.
const DEPENDENCIES: &str = "adduser,libhwloc15,libssl3,systemd";

/// Script that sets up new mount and network namespaces with a container's usual file systems, loopback, and the link
/// `nic0`.
const ENTER: &str = "set -e; root=$1; shift; ip link set lo up; ip link add nic0 type veth peer name nic1; \
    ip link set nic0 up; ip link set nic1 up; mount -t proc proc $root/proc; mount --rbind /sys $root/sys; mount --rbind /dev $root/dev; exec chroot $root \"$@\"";

/// A root file system that is unpacked for one test and deleted on drop.
pub struct Root(TempDir);

impl Root {
    /// Unpacks a root file system. Fails if this host cannot build one.
    pub fn unpack() -> Result<Self> {
        if !rustix::process::geteuid().is_root() {
            return Err(Error::NotPermitted("only root can install packages in a directory".into()));
        }
        static ARCHIVE_LOCK: Mutex<()> = Mutex::new(());
        let archive = {
            // Serialize the tests, so that only the first one builds the archive.
            let _guard = ARCHIVE_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
            archive()?
        };
        let root = Self(TempDir::new().map_err(|error| Error::of_io("a temporary directory", &error))?);
        capture(tool("tar").arg("--extract").arg("--file").arg(archive).arg("--directory").arg(root.0.path()))?;
        Ok(root)
    }

    pub fn path(&self, inner: &str) -> PathBuf {
        self.0.path().join(inner.trim_start_matches('/'))
    }

    /// Returns a command that runs in the chroot, in a new network namespace.
    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut command = child_command("unshare");
        command.args(["--mount", "--net", "sh", "-c", ENTER, "enter"]).arg(self.0.path()).args(arguments);
        command.env_clear().env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin").env("DEBIAN_FRONTEND", "noninteractive");
        command
    }

    pub fn run(&self, arguments: &[&str]) -> String {
        let output = self.command(arguments).output().unwrap();
        let [reported, errors] =
            [output.stdout, output.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
        assert!(output.status.success(), "{arguments:?}: {}\n{reported}{errors}", output.status);
        reported
    }

    /// Installs or upgrades a package as an administrator would.
    pub fn install(&self, package: &Path) {
        fs::copy(package, self.path("tmp/package.deb")).unwrap();
        // Skip fsync, for speed.
        self.run(&["dpkg", "--force-unsafe-io", "--install", "/tmp/package.deb"]);
    }

    /// Returns a command that runs in the same chroot and network namespace as `process`.
    pub fn beside(&self, process: &Process, arguments: &[&str]) -> Command {
        let mut command = tool("nsenter");
        command.args(["--target", &process.id().to_string(), "--mount", "--net", "--root", "--wd=/"]);
        command.args(arguments).stdin(Stdio::null());
        command
    }
}

fn archive() -> Result<PathBuf> {
    let release = fs::read_to_string("/etc/os-release").unwrap_or_default();
    let codename = release.lines().find_map(|line| line.strip_prefix("VERSION_CODENAME="));
    let codename = codename.ok_or_else(|| Error::Prerequisites("the host names no release of Debian".into()))?;
    let suite = Suite::open(codename)?;
    let archive = target_directory()?.join("debian").join(format!("root-{codename}-{DEPENDENCIES}.tar"));
    if !archive.exists() {
        let new = archive.with_extension(format!("{}.tar", std::process::id()));
        let mut make = Command::new(suite.package("mmdebstrap")?.join("usr/bin/mmdebstrap"));
        make.args(["--mode=root", "--variant=essential", "--dpkgopt=force-unsafe-io"]);
        make.arg(format!("--include={DEPENDENCIES}")).arg(codename).arg(&new).arg(suite.sources());
        capture(&mut make)?;
        fs::rename(&new, &archive).map_err(|error| Error::of_io("rename", &error))?;
    }
    Ok(archive)
}
