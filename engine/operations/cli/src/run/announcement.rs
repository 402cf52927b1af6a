//! The text that `eventstream run` prints once the engine is ready.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::Path;

use eventstream_admin::queue_lines;
use eventstream_config::Config;
use eventstream_control::engine::Control;
use eventstream_metrics::MemoryReport;

use crate::sandbox::Privileges;

/// Formats the thread layout, memory placement and capabilities. If `is_verbose` is false, returns only the performance
/// notes.
pub fn layout(control: &Control, privileges: &Privileges, is_verbose: bool) -> String {
    if !is_verbose {
        return control.plan().notes.iter().map(|note| format!("note: {note}\n")).collect();
    }
    // Writing to a string cannot fail.
    let mut text = format!("{}\n", control.plan());
    for thread in control.napi_threads() {
        let _ = writeln!(text, "{} cpu {}", thread.name, thread.cpu);
    }
    let _ = writeln!(text, "{}\n{privileges}", memory_line(control.memory()));
    text
}

/// Formats the mode of each queue, the address of each input, and the `READY` line with the engine's addresses.
pub fn announcement(
    control: &Control,
    config: &Config,
    socket: Option<&Path>,
    admin: Option<std::net::SocketAddr>,
) -> String {
    let queues = control.queue_modes();
    let mut text = queue_lines(&queues);
    if queues.iter().any(|queue| queue.mode != "socket") {
        let _ = writeln!(text, "note: datagrams steered into AF_XDP bypass firewall rules and tcpdump");
    }
    for input in &config.inputs {
        let _ = writeln!(text, "{}", config.describe_input(input));
    }
    let ports = control.ports();
    let mut ready = format!("READY udp={}:{}", bracketed(config.listen.udp_address), ports.udp);
    if let Some(port) = ports.tcp {
        ready += &format!(" tcp={}:{port}", bracketed(config.listen.tcp_address));
    }
    if let Some(address) = admin {
        let scheme = if config.admin.tls.is_on() { "https" } else { "http" };
        ready += &format!(" admin={scheme}://{address}");
    }
    if let Some(path) = socket {
        ready += &format!(" control={}", path.display());
    }
    let _ = writeln!(text, "{ready} run={}", control.run_id());
    text
}

/// Summarizes the NUMA placement of the frame pools. Lists the number of pages on each node, and the number of pools
/// with pages on the wrong node.
fn memory_line(memory: &[MemoryReport]) -> String {
    let mut pages: BTreeMap<u32, u64> = BTreeMap::new();
    memory.iter().flat_map(|pool| &pool.pages).for_each(|(node, count)| *pages.entry(*node).or_default() += count);
    let pages: Vec<String> = pages.iter().map(|(node, count)| format!("{count} pages on node {node}")).collect();
    let pages = if pages.is_empty() { "NUMA nodes unknown".to_owned() } else { pages.join(", ") };
    let elsewhere = |pool: &&MemoryReport| pool.node.is_some_and(|node| pool.pages.keys().any(|page| *page != node));
    let bound = memory.iter().filter(|pool| pool.policy == "bound").count();
    let (count, elsewhere) = (memory.len(), memory.iter().filter(elsewhere).count());
    format!(
        "frame pool memory: {pages}; {bound} of {count} pools bound to their node, {elsewhere} with pages on another \
     node"
    )
}

fn bracketed(address: std::net::IpAddr) -> String {
    match address {
        std::net::IpAddr::V4(address) => address.to_string(),
        std::net::IpAddr::V6(address) => format!("[{address}]"),
    }
}
