//! Measures the NIC of `cargo xtask run --iface`, while pktgen sends from another host.
//!
//! ```text
//! advice        the NIC's settings to change first
//! ramp.sh       the commands for the other host: one run of pktgen per rate
//! measurement   follows the runs, and saves the report
//! trials        divides the engine's status reports into those runs
//! trial         the rates, loss, latency and busiest thread of one run
//! summary       the report to paste
//! ```

pub mod advice;
pub mod measurement;
pub mod summary;
#[cfg(test)]
mod tests;
mod trial;
mod trials;

use std::fs;

use eventstream_support::process::{capture, tool};
use serde_json::Value;

/// The steps below a link's line rate, in thousands of packets per second.
const STEPS_KPPS: [u64; 24] = [
    50, 200, 500, 1000, 1500, 2000, 3000, 4000, 6000, 8000, 10_000, 12_000, 15_000, 20_000, 25_000, 30_000, 40_000,
    50_000, 60_000, 80_000, 100_000, 120_000, 150_000, 200_000,
];
/// Size of the smallest Ethernet frame, with its preamble and the gap after it.
const WIRE_BITS: u64 = 8 * (64 + 20);
/// The speed assumed for a link that reports none, as in most clouds. The script stops at the sender's limit anyway.
const UNKNOWN_MBPS: u64 = 100_000;
/// Duration of one step of the script, with its pause.
const STEP_SECONDS: usize = 15;

/// Returns the rates up to the line rate, given the contents of the link's `speed` file in sysfs.
fn ramp_kpps(speed: &str) -> Vec<u64> {
    let mbps = speed.trim().parse().ok().filter(|mbps| *mbps > 0).unwrap_or(UNKNOWN_MBPS);
    let line_rate = mbps * 1000 / WIRE_BITS;
    STEPS_KPPS.into_iter().filter(|step| *step < line_rate).chain([line_rate]).collect()
}

/// Returns the instructions for the sending host. An address that `iface` lacks remains a placeholder.
pub fn instructions(iface: &str, port: u16) -> String {
    let shown = capture(tool("ip").args(["-json", "address", "show", "dev", iface])).unwrap_or_default();
    let link = &serde_json::from_str::<Value>(&shown).unwrap_or_default()[0];
    let ipv4 = list(&link["addr_info"]).find(|address| address["family"] == "inet");
    let ip = ipv4.and_then(|address| address["local"].as_str()).unwrap_or("${THIS_HOSTS_IPV4?}");
    let mac = link["address"].as_str().unwrap_or("${THIS_HOSTS_MAC?}");
    // sysfs does not know an interface's alternative names.
    let name = link["ifname"].as_str().unwrap_or(iface);
    let rates = ramp_kpps(&fs::read_to_string(format!("/sys/class/net/{name}/speed")).unwrap_or_default());
    let minutes = (rates.len() * STEP_SECONDS).div_ceil(60);
    let ramp = Vec::from_iter(rates.iter().map(u64::to_string)).join(" ");
    format!(
        "\nTo measure {iface}, paste this into a root shell on another host, with that host's interface as DEV.\n\
         It floods the network for about {minutes} minutes. Behind a router, use the router's address as MAC.\n\
         That host needs the kernel module pktgen. In a cloud, open UDP port {port} for it in the firewall.\n\n\
         DEV=eth0 IP={ip} MAC={mac} PORT={port} sh -e <<'EOF'\nRAMP='{ramp}'\n{}EOF\n",
        include_str!("ramp.sh")
    )
}

fn list(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}

fn number(value: &Value) -> u64 {
    value.as_u64().unwrap_or(0)
}
