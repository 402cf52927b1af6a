//! Checks the host's sources of latency, if the threads that read the NIC's queues spin, as in
//! `configs/low-latency.yaml`. The fixes cost power and CPU time, so other hosts do not get this advice.

use std::fs;
use std::path::Path;

use eventstream_control::topology::{Role, RunnerPlan};
use eventstream_core::runtime::IdleStrategy;
use eventstream_nic::{Assignment, Facts, Interface};

use super::check::Check;
use super::nic::QUEUE_CHECK;

/// Longest acceptable time to leave an idle state. This allows C1.
const EXIT_LATENCY_MAX_US: u32 = 2;

pub fn checks(nic: &Assignment, runners: &[RunnerPlan]) -> Vec<Check> {
    let reads_queues = |runner: &&RunnerPlan| runner.agents.iter().any(|agent| matches!(agent.role, Role::Xdp { .. }));
    let readers: Vec<&RunnerPlan> = runners.iter().filter(reads_queues).collect();
    if !readers.iter().any(|runner| runner.idle == IdleStrategy::BusySpin) {
        return Vec::new();
    }
    let mut checks = vec![irqbalance(Path::new("/proc")), idle_states(Path::new("/sys/devices/system/cpu"))];
    for (index, device) in nic.devices.iter().enumerate() {
        let queue_count = nic.agents.iter().flatten().filter(|queue| queue.device == index).count();
        let function = device.virtual_function();
        let receiver = function.as_ref().unwrap_or(device);
        checks.extend([moderation(&receiver.name, receiver.moderation()), queues(device, queue_count, readers.len())]);
    }
    checks
}

fn moderation(name: &str, setting: Option<(u32, bool)>) -> Check {
    const CHECK: &str = "nic moderation";
    let no_delay = format!("ethtool -C {name} rx-usecs 0");
    let (found, fix) = match setting {
        None => return Check::ok(CHECK, format!("{name} reports no interrupt moderation")),
        Some((0, false)) => return Check::ok(CHECK, format!("interrupt moderation is off on {name}")),
        // mlx5e_ethtool_set_coalesce restores the default delay when the mode changes, so this takes two commands.
        Some((_, true)) => (
            format!("{name} uses adaptive interrupt moderation"),
            format!("ethtool -C {name} adaptive-rx off; {no_delay}"),
        ),
        Some((us, false)) => (format!("{name} uses interrupt moderation, with rx-usecs {us}"), no_delay),
    };
    Check::advice(CHECK, found, "packets wait in the NIC, and then for the rest of their batch").with_fix(fix)
}

fn queues(device: &Interface, queue_count: usize, thread_count: usize) -> Check {
    if queue_count <= thread_count {
        return Check::ok(QUEUE_CHECK, format!("each receive queue of {} has its own thread", device.name));
    }
    let found =
        format!("{} has more receive queues ({queue_count}) than threads that read them ({thread_count})", device.name);
    let fix = Facts::of(device).native_queues(thread_count as u32).map(|(_, command)| command);
    Check::advice(QUEUE_CHECK, found, "a packet waits while its thread serves other queues")
        .with_fix(fix.unwrap_or_else(|| format!("use fewer queues: at most {thread_count}")))
}

fn irqbalance(processes: &Path) -> Check {
    const CHECK: &str = "irqbalance";
    let mut processes = fs::read_dir(processes).into_iter().flatten().flatten();
    if !processes.any(|process| read(&process.path(), "comm") == "irqbalance") {
        return Check::ok(CHECK, "no irqbalance process is visible");
    }
    Check::advice(CHECK, "irqbalance is running", "it can move interrupts to the CPUs of the data threads")
        .with_fix("systemctl disable --now irqbalance")
}

/// Checks every CPU, because the ones that sleep are those that handle interrupts. The files are described in the
/// kernel's admin-guide/pm/cpuidle.rst.
fn idle_states(cpus: &Path) -> Check {
    const CHECK: &str = "c-states";
    let entries = |directory: &Path| fs::read_dir(directory).into_iter().flatten().flatten();
    let states = entries(cpus).flat_map(|cpu| entries(&cpu.path().join("cpuidle")));
    let mut deep: Vec<(u32, String)> = states
        .filter(|state| read(&state.path(), "disable") != "1")
        .filter_map(|state| Some((read(&state.path(), "latency").parse().ok()?, state.file_name().into_string().ok()?)))
        .filter(|(exit_us, _)| *exit_us > EXIT_LATENCY_MAX_US)
        .collect();
    deep.sort();
    deep.dedup();
    let Some((exit_us, _)) = deep.last() else { return Check::ok(CHECK, "the kernel uses no deep C-states") };
    let files = deep.iter().map(|(_, state)| format!(" {}/cpu*/cpuidle/{state}/disable", cpus.display()));
    let costs = format!("an idle CPU takes up to {exit_us} µs to start handling an interrupt");
    Check::advice(CHECK, "deep C-states are enabled", costs)
        .with_fix(format!("echo 1 | tee{}", String::from_iter(files)))
}

fn read(directory: &Path, file: &str) -> String {
    fs::read_to_string(directory.join(file)).unwrap_or_default().trim().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_source_of_latency_gets_a_command() {
        let fixes = [(0, false), (50, false), (0, true)].map(|setting| moderation("e0", Some(setting)).fix);
        let expected = ["", "ethtool -C e0 rx-usecs 0", "ethtool -C e0 adaptive-rx off; ethtool -C e0 rx-usecs 0"];
        assert_eq!(fixes.map(Option::unwrap_or_default), expected);

        let scratch = tempfile::tempdir().unwrap();
        let root = scratch.path();
        let write = |directory: &str, file, text| {
            fs::create_dir_all(root.join(directory))
                .and_then(|()| fs::write(root.join(directory).join(file), text))
                .unwrap();
        };
        for (process, name, has_fix) in [("1", "systemd\n", false), ("7", "irqbalance\n", true)] {
            write(process, "comm", name);
            assert_eq!(irqbalance(root).fix.is_some(), has_fix);
        }
        for (state, exit_us) in
            [("cpu0/cpuidle/state1", "2\n"), ("cpu0/cpuidle/state2", "10\n"), ("cpu1/cpuidle/state3", "133\n")]
        {
            write(state, "latency", exit_us);
            write(state, "disable", "0\n");
        }
        std::process::Command::new("sh").args(["-c", &idle_states(root).fix.unwrap()]).output().unwrap();
        assert_eq!((idle_states(root).fix, read(root, "cpu0/cpuidle/state1/disable")), (None, "0".into()));
    }
}
