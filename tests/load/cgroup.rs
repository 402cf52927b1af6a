//! A control group (v1 or v2) that limits an engine's memory or the rate of its disk writes.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};

use crate::disk::Disk;

const ROOT: &str = "/sys/fs/cgroup";

/// A group that is removed on drop. Declare it before the engine, which must exit first.
pub struct Cgroup {
    directory: PathBuf,
    is_v1: bool,
}

impl Cgroup {
    /// Creates a group that allows `bytes` of memory, including the page cache, and no swap.
    pub fn with_memory(bytes: u64) -> Result<Self, String> {
        let group = Self::create("memory")?;
        group.write(if group.is_v1 { "memory.limit_in_bytes" } else { "memory.max" }, &bytes.to_string())?;
        // The file is absent if the kernel does not account for swap.
        let _ = group.write(if group.is_v1 { "memory.swappiness" } else { "memory.swap.max" }, "0");
        Ok(group)
    }

    /// Creates a group whose writes to `disk` can be throttled.
    pub fn for_disk(disk: &Disk) -> Result<Self, String> {
        let group = Self::create("blkio")?;
        group.throttle(disk, None)?;
        Ok(group)
    }

    fn create(v1_controller: &str) -> Result<Self, String> {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let memberships = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
        let own = memberships.lines().find_map(|line| Some(line.split_once(&format!(":{v1_controller}:/"))?.1));
        // In v2, a group that contains processes cannot pass controllers to its children.
        let parent = own.map_or(ROOT.into(), |own| Path::new(ROOT).join(v1_controller).join(own));
        let name = format!("esc-test-{}-{}", std::process::id(), COUNT.fetch_add(1, Ordering::Relaxed));
        if !parent.join("cgroup.procs").exists() {
            return Err(format!("{} is not a control group", parent.display()));
        }
        let directory = parent.join(name);
        fs::create_dir(&directory).map_err(|error| format!("cannot create {}: {error}", directory.display()))?;
        Ok(Self { directory, is_v1: own.is_some() })
    }

    fn write(&self, file: &str, text: &str) -> Result<(), String> {
        let path = self.directory.join(file);
        fs::write(&path, text).map_err(|error| format!("cannot write {}: {error}", path.display()))
    }

    /// Returns a wrapper command that runs its arguments in this group.
    pub fn wrapper(&self) -> [String; 4] {
        let members = self.directory.join("cgroup.procs").display().to_string();
        ["sh".into(), "-c".into(), r#"echo $$ > "$0" && exec "$@""#.into(), members]
    }

    /// Limits the writes to `disk`, or removes the limit.
    pub fn throttle(&self, disk: &Disk, bytes_per_s: Option<u64>) -> Result<(), String> {
        if self.is_v1 {
            self.write("blkio.throttle.write_bps_device", &format!("{} {}", disk.device(), bytes_per_s.unwrap_or(0)))
        } else {
            let limit = bytes_per_s.map_or("max".into(), |limit| limit.to_string());
            self.write("io.max", &format!("{} wbps={limit}", disk.device()))
        }
    }

    /// Returns the number of processes that the kernel has killed for exceeding the memory limit.
    pub fn oom_kill_count(&self) -> u64 {
        let file = self.directory.join(if self.is_v1 { "memory.oom_control" } else { "memory.events" });
        let text = fs::read_to_string(file).unwrap();
        text.lines().find_map(|line| line.strip_prefix("oom_kill ")?.parse().ok()).expect("a count of OOM kills")
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir(&self.directory) {
            eprintln!("cannot remove {}: {error}", self.directory.display());
        }
    }
}
