//! Selects the CPUs for an engine and its load generator.

use std::fs;
use std::path::Path;

use serde_json::Value;

use crate::{Error, Result, process};

/// Returns the CPU that the engine reserves for the control plane with this configuration.
pub fn left_cpu(eventstream: &Path, config: &Path) -> Result<usize> {
    let reported =
        process::capture(process::child_command(eventstream).args(["topology", "--json", "--config"]).arg(config))?;
    let described: Value = serde_json::from_str(&reported).unwrap_or_default();
    let left = described["plan"]["log_cpu"].as_u64();
    left.map(|cpu| cpu as usize)
        .ok_or_else(|| Error::failed("`eventstream topology` reported no CPU for the control plane"))
}

/// Returns the CPUs that this process may run on.
pub fn allowed_cpus() -> Vec<usize> {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let list = status.lines().find_map(|line| line.strip_prefix("Cpus_allowed_list:")).unwrap_or_default();
    let cpus = parsed_list(list);
    if cpus.is_empty() { vec![0] } else { cpus }
}

/// Parses a CPU list in the kernel's format, such as `0-2,5`.
fn parsed_list(text: &str) -> Vec<usize> {
    let range = |part: &str| -> Option<std::ops::RangeInclusive<usize>> {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        Some(first.trim().parse().ok()?..=last.trim().parse().ok()?)
    };
    text.split(',').filter_map(range).flatten().collect()
}

pub fn listed(cpus: &[usize]) -> String {
    cpus.iter().map(usize::to_string).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_of_processors_are_read_and_written() {
        assert_eq!(parsed_list("\t0-2,5\n"), vec![0, 1, 2, 5]);
        assert_eq!(parsed_list(""), Vec::<usize>::new());
        assert_eq!(listed(&[1, 2, 5]), "1,2,5");
        assert!(!allowed_cpus().is_empty());
    }
}
