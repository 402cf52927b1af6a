//! Records the date, commit and machine of a benchmark run, and the versions of third-party software.

use std::{fmt, fs};

use eventstream_support::process::{capture, tool, workspace_root};

use super::RESULTS_DIRECTORY;

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Setting {
    pub date: String,
    pub commit: String,
    /// The CPU model, the number of CPUs and the kernel version.
    pub machine: String,
    /// The load average before the run.
    pub load: String,
}

impl Setting {
    pub fn of_machine() -> Self {
        let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
        let cpuinfo = read("/proc/cpuinfo");
        let model = cpuinfo.lines().find_map(|line| line.strip_prefix("model name")?.split_once(':'));
        let cpu = model.map_or("unknown CPU", |(_, name)| name.trim());
        let cpus = std::thread::available_parallelism().map_or(1, usize::from);
        Self {
            date: capture(tool("date").args(["-u", "+%Y-%m-%d"])).unwrap_or_default().trim().to_owned(),
            commit: commit(),
            machine: format!("{cpu}, {cpus} CPUs, Linux {}", read("/proc/sys/kernel/osrelease").trim()),
            load: read("/proc/loadavg").split_whitespace().next().unwrap_or("unknown").to_owned(),
        }
    }

    /// Removes the trademark signs from the CPU model, and the patch level and build name from the kernel version.
    pub(crate) fn abridged(self) -> Self {
        let Some((hardware, release)) = self.machine.split_once(", Linux ") else { return self };
        let hardware = hardware.replace("(R)", "").replace("(TM)", "").replace(" Processor", "");
        let series = Vec::from_iter(release.split(['.', '-']).take(2)).join(".");
        Self { machine: format!("{hardware}, Linux {series}"), ..self }
    }
}

impl fmt::Display for Setting {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { date, commit, machine, load } = self;
        write!(out, "on {date} at commit {commit} ({machine}; load average {load} before the run)")
    }
}

/// Returns the current commit, noting any uncommitted changes. Ignores the manual, which an earlier benchmark may have
/// just rewritten.
fn commit() -> String {
    let git = |arguments: &[&str]| capture(tool("git").current_dir(workspace_root()).args(arguments));
    let Ok(head) = git(&["rev-parse", "--short=10", "HEAD"]) else { return "unknown".into() };
    let changed = git(&["status", "--porcelain", "--", ".", ":!*.md", &format!(":!{RESULTS_DIRECTORY}")])
        .is_ok_and(|text| !text.trim().is_empty());
    format!("{}{}", head.trim(), if changed { " with uncommitted changes" } else { "" })
}

/// Runs an installed program with `flag`, and returns its name and version.
pub fn program_version(program: &str, flag: &str) -> String {
    match capture(tool(program).arg(flag)) {
        Ok(output) => format!("{program} {}", version(&output).unwrap_or("(unknown version)")),
        Err(_) => format!("{program} (not installed)"),
    }
}

/// Returns the name and version of a crate in `Cargo.lock`.
pub fn crate_version(name: &str) -> String {
    let lock = fs::read_to_string(workspace_root().join("Cargo.lock")).unwrap_or_default();
    let entry = lock.split_once(&format!("name = \"{name}\"\n")).map(|(_, rest)| rest);
    format!("{name} {}", entry.and_then(version).unwrap_or("(unknown version)"))
}

/// Returns the first version number in `text`.
fn version(text: &str) -> Option<&str> {
    let numbers = text.split(|character: char| !character.is_ascii_digit() && character != '.');
    numbers.map(|number| number.trim_matches('.')).find(|number| number.contains('.'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_machine_has_no_kernel_build_name() {
        let machine = "Intel(R) Xeon(R) Processor, 2 CPUs, Linux 6.1.0-18-amd64".to_owned();
        assert_eq!(Setting { machine, ..Setting::default() }.abridged().machine, "Intel Xeon, 2 CPUs, Linux 6.1");
    }

    #[test]
    fn versions_are_found() {
        assert_eq!(version("rsyslogd  8.2302.0 (aka 2023.02) compiled with:"), Some("8.2302.0"));
        assert_eq!(version("nats-server: v2.9.10\n"), Some("2.9.10"));
        assert_eq!(version("Redis server v=7.0.15 sha=00000000:0 malloc=jemalloc-5.3.0"), Some("7.0.15"));
        assert_eq!(version("No version. Sorry."), None);
        assert!(crate_version("serde_json").starts_with("serde_json 1."));
    }
}
