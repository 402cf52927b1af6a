//! Measures the NIC of `cargo xtask run --iface`, while pktgen sends from another host.
//!
//! ```text
//! ramp.sh   the commands for the other host: one run of pktgen per rate
//! trials    divides the engine's status reports into those runs
//! trial     the rates, loss, latency and busiest thread of one run
//! summary   the report to paste
//! ```

pub mod summary;
#[cfg(test)]
mod tests;
mod trial;
pub mod trials;

use std::path::Path;

use eventstream_support::process::{capture, child_command, tool};
use serde_json::Value;

/// Returns the problems and the advice that the `doctor` command of `engine` has for `iface`.
pub fn advice(engine: &Path, config: &Path, iface: &str) -> String {
    // The exit code is an error if there are problems.
    match child_command(engine).args(["doctor", "--iface", iface, "--config"]).arg(config).output() {
        Ok(output) => {
            let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
            let findings = Vec::from_iter(text.lines().filter(|line| !line.starts_with("ok "))).join("\n");
            format!("For a fair measurement, first follow the advice of `eventstream doctor`:\n{findings}\n")
        }
        Err(error) => format!("Cannot run `eventstream doctor`: {error}"),
    }
}

/// Returns the instructions for the sending host. An address that `iface` lacks remains a placeholder.
pub fn instructions(iface: &str, port: u16) -> String {
    let shown = capture(tool("ip").args(["-json", "address", "show", "dev", iface])).unwrap_or_default();
    let link = &serde_json::from_str::<Value>(&shown).unwrap_or_default()[0];
    let ipv4 = list(&link["addr_info"]).find(|address| address["family"] == "inet");
    let ip = ipv4.and_then(|address| address["local"].as_str()).unwrap_or("${THIS_HOSTS_IPV4?}");
    let mac = link["address"].as_str().unwrap_or("${THIS_HOSTS_MAC?}");
    format!(
        "\nTo measure {iface}, paste this into a root shell on another host, with that host's interface as DEV.\n\
         It floods the network for four minutes. Behind a router, use the router's address as MAC.\n\n\
         DEV=eth0 IP={ip} MAC={mac} PORT={port} sh -e <<'EOF'\n{}EOF\n",
        include_str!("ramp.sh")
    )
}

fn list(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}

fn number(value: &Value) -> u64 {
    value.as_u64().unwrap_or(0)
}
