//! Selects the findings of `eventstream doctor` that concern the NIC.

use std::path::Path;

use eventstream_support::process::child_command;
use serde_json::Value;

use super::list;

/// The kernel refuses to remove a queue that has an AF_XDP socket, and the engine places its threads only at startup.
pub const RERUN: &str = "\
To follow the advice on the NIC, first stop this command with Ctrl-C, because the engine holds the NIC's queues.
Then apply the fixes, and run this command again. You can also measure the NIC as it is.";

/// Returns the advice that the binary `engine` has for `iface`, if any. If `doctor` cannot run, neither can the engine,
/// which reports the reason.
pub fn of(engine: &Path, config: &Path, iface: &str) -> Option<String> {
    // The exit code is an error if there are problems.
    let output = child_command(engine).args(["doctor", "--json", "--iface", iface, "--config"]).arg(config).output();
    let findings: Value = serde_json::from_slice(&output.ok()?.stdout).ok()?;
    let text = String::from_iter(list(&findings["checks"]).filter_map(describe));
    (!text.is_empty()).then(|| format!("`eventstream doctor` has advice on the NIC:\n{text}"))
}

fn describe(check: &Value) -> Option<String> {
    let [name, level, found] = ["check", "level", "found"].map(|key| check[key].as_str().unwrap_or_default());
    let is_about_nic = match name {
        "irqbalance" => true,
        "layout" => found.starts_with("the NIC's") || found.starts_with("the interface's"),
        _ => name.starts_with("nic"),
    };
    let detail = |key: &str| Some(format!("    {key}: {}\n", check[key].as_str()?));
    let details = String::from_iter(["costs", "fix"].into_iter().filter_map(detail));
    (is_about_nic && level != "ok").then(|| format!("  {level}: {found}\n{details}"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_faults_of_the_nic_are_shown() {
        for (name, level, found, is_shown) in [
            ("nic queues", "advice", "eth0 has 64 receive queues", true),
            ("nic", "ok", "eth0 is configured correctly", false),
            ("layout", "advice", "the NIC's interrupts may run on the cores of 2 data threads", true),
            ("layout", "advice", "no CPU is free for the control plane", false),
            ("receive buffer", "problem", "net.core.rmem_max is small", false),
        ] {
            let text = describe(&json!({"check": name, "level": level, "found": found, "fix": "a command"}));
            assert_eq!(text, is_shown.then(|| format!("  {level}: {found}\n    fix: a command\n")));
        }
    }
}
