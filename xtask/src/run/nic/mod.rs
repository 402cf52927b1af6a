//! Measures the NIC of `cargo xtask run --iface`, while pktgen sends from another host.
//!
//! ```text
//! ramp.sh   the commands for the other host: one run of pktgen per rate
//! trials    divides the engine's status reports into those runs
//! trial     the rate, loss and latency of one run
//! summary   the report to paste
//! ```

pub mod summary;
#[cfg(test)]
mod tests;
mod trial;
pub mod trials;

use eventstream_support::process::{capture, tool};
use serde_json::Value;

/// Returns the instructions for the sending host. An address that `iface` lacks remains a placeholder.
pub fn instructions(iface: &str, port: u16) -> String {
    let shown = capture(tool("ip").args(["-json", "address", "show", "dev", iface])).unwrap_or_default();
    let link = &serde_json::from_str::<Value>(&shown).unwrap_or_default()[0];
    let ipv4 = list(&link["addr_info"]).find(|address| address["family"] == "inet");
    let ip = ipv4.and_then(|address| address["local"].as_str()).unwrap_or("${THIS_HOSTS_IPV4?}");
    let mac = link["address"].as_str().unwrap_or("${THIS_HOSTS_MAC?}");
    format!(
        "\nTo measure {iface}, paste this into a root shell on another host, with that host's interface as DEV.\n\
         It floods the network for three minutes. Behind a router, use the router's address as MAC.\n\n\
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
