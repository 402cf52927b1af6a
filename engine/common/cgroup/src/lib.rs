//! Reads a cgroup's memory and CPU limits (v1 or v2).

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

/// A gateway sizes its buffers for one part in this many of the memory limit. An engine leaves that much to its child.
pub const GATEWAY_SHARE: u64 = 4;

/// The lowest limits that apply to a cgroup, including those of its ancestors.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Limits {
    /// Memory limit in bytes, above which the kernel kills or throttles the processes.
    pub memory_bytes: Option<u64>,
    /// CPU quota, as a percentage of one CPU.
    pub cpu_percent: Option<u64>,
}

impl Limits {
    /// Reads the limits of the cgroup at `path`, or of this process's cgroup if `path` is `None`.
    pub fn of(path: Option<&str>) -> Self {
        let read = |file| fs::read_to_string(file).unwrap_or_default();
        Self::read(&read("/proc/self/mountinfo"), &read("/proc/self/cgroup"), path)
    }

    fn read(mountinfo: &str, memberships: &str, path: Option<&str>) -> Self {
        let mut limits = Self::default();
        for membership in memberships.lines() {
            let [_, controllers, own] = membership.splitn(3, ':').collect::<Vec<_>>()[..] else { continue };
            let Some((root, mount)) = mountinfo.lines().find_map(|line| mount_of(line, controllers)) else { continue };
            // A container may have only its own group mounted.
            let group = Path::new(path.unwrap_or(own)).strip_prefix(root).unwrap_or(Path::new(""));
            limits = group.ancestors().map(|group| Self::in_directory(&mount.join(group))).fold(limits, Self::tightest);
        }
        limits
    }

    fn in_directory(directory: &Path) -> Self {
        let read = |file| fs::read_to_string(directory.join(file)).unwrap_or_default();
        // "No limit" is `max` in v2. In v1 it is -1 for the CPU, and a number near i64::MAX for memory.
        let number = |text: &str| text.trim().parse::<u64>().ok().filter(|number| *number < 1 << 62);
        let percent = |quota: &str, period: &str| (number(quota)? * 100).checked_div(number(period)?);
        let v2_percent = read("cpu.max").split_once(' ').and_then(|(quota, period)| percent(quota, period));
        // In v1, this includes the limits of ancestors that are not mounted, such as an ECS task.
        let statistics = read("memory.stat");
        let inherited = statistics.lines().find_map(|line| number(line.strip_prefix("hierarchical_memory_limit ")?));
        let own = ["memory.max", "memory.high", "memory.limit_in_bytes"].map(|file| number(&read(file)));
        Self {
            memory_bytes: own.into_iter().chain([inherited]).flatten().min(),
            cpu_percent: v2_percent.or_else(|| percent(&read("cpu.cfs_quota_us"), &read("cpu.cfs_period_us"))),
        }
    }

    /// Returns the lower of each limit.
    pub fn tightest(self, other: Self) -> Self {
        let lower = |one: Option<u64>, other: Option<u64>| one.into_iter().chain(other).min();
        Self {
            memory_bytes: lower(self.memory_bytes, other.memory_bytes),
            cpu_percent: lower(self.cpu_percent, other.cpu_percent),
        }
    }
}

/// Parses a mountinfo line (see proc(5)). Returns the root and mount point if the line describes the cgroup hierarchy
/// for `controllers`, which is empty for cgroup v2.
fn mount_of<'a>(line: &'a str, controllers: &str) -> Option<(&'a str, PathBuf)> {
    let (mount, file_system) = line.split_once(" - ")?;
    let is_wanted = match file_system.split(' ').collect::<Vec<_>>()[..] {
        ["cgroup2", ..] => controllers.is_empty(),
        ["cgroup", _, options] => {
            controllers.split(',').all(|wanted| options.split(',').any(|option| option == wanted))
        }
        _ => false,
    };
    let mut fields = mount.split(' ').skip(3);
    is_wanted.then_some((fields.next()?, fields.next()?.into()))
}

/// Returns the memory limit that this process has started with.
pub fn memory_limit_bytes() -> Option<u64> {
    static LIMIT: OnceLock<Option<u64>> = OnceLock::new();
    *LIMIT.get_or_init(|| Limits::of(None).memory_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The file names and contents follow the kernel's admin-guide/cgroup-v2.rst, cgroup-v1/memory.rst and
    /// scheduler/sched-bwc.rst.
    #[test]
    fn the_tightest_limit_of_all_ancestors_counts() {
        let scratch = tempfile::tempdir().unwrap();
        for (file, text) in [
            ("v2/pods/memory.max", "1000\n"),
            ("v2/pods/cpu.max", "max 100000\n"),
            ("v2/pods/a/memory.max", "max\n"),
            ("v2/pods/a/cpu.max", "150000 100000\n"),
            ("v2/throttled/memory.max", "900\n"),
            ("v2/throttled/memory.high", "800\n"),
            ("v2/pods/memory.high", "max\n"),
            ("task/memory.limit_in_bytes", "9223372036854771712\n"),
            ("task/memory.stat", "rss 5\nhierarchical_memory_limit 3000\nhierarchical_memsw_limit 6000\n"),
            ("memory/b/memory.stat", "hierarchical_memory_limit 9223372036854771712\n"),
            ("memory/memory.limit_in_bytes", "2000\n"),
            ("memory/b/memory.limit_in_bytes", "9223372036854771712\n"),
            ("cpu/cpu.cfs_quota_us", "-1\n"),
            ("cpu/cpu.cfs_period_us", "100000\n"),
            ("cpu/b/cpu.cfs_quota_us", "25000\n"),
            ("cpu/b/cpu.cfs_period_us", "50000\n"),
        ] {
            let path = scratch.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        let top = scratch.path().display();
        let mounts = format!(
            "30 24 0:26 /docker {top}/memory rw shared:4 - cgroup cgroup rw,memory\n\
             31 24 0:27 / {top}/cpu rw - cgroup cgroup rw,cpu,cpuacct\n\
             32 24 0:28 / {top}/v2 rw - cgroup2 cgroup2 rw\n"
        );
        let read = |memberships, path| {
            let limits = Limits::read(&mounts, memberships, path);
            (limits.memory_bytes, limits.cpu_percent)
        };
        assert_eq!(read("0::/pods/a\n", None), (Some(1000), Some(150)));
        assert_eq!(read("0::/pods/a\n", Some("/system.slice")), (None, None));
        assert_eq!(read("4:memory:/docker/b\n1:cpu,cpuacct:/b\n0::/\n", None), (Some(2000), Some(50)));
        assert_eq!(read("0::/throttled\n", None), (Some(800), None));

        // On ECS, a container sees only its own group: https://github.com/dotnet/runtime/issues/83563
        let mount = format!("30 24 0:26 /ecs/task/container {top}/task ro - cgroup cgroup rw,memory\n");
        assert_eq!(Limits::read(&mount, "4:memory:/ecs/task/container\n", None).memory_bytes, Some(3000));
    }
}
