//! Fits the default size of the UDP receive buffers to the host and to the memory limit.

use eventstream_config::{Config, Udp, UdpMemory};

/// The default of `udp.receive_buffer_bytes` if systemd keeps the sockets open. It holds 3 s of 100,000 small datagrams
/// per second. It is not in the packaged configuration, because dpkg stops an upgrade to ask about a changed file.
const SERVICE_BYTES: u32 = 128 << 20;

pub fn fit(config: &mut Config, has_descriptor_store: bool, cgroup_bytes: Option<u64>) {
    let default_bytes = if has_descriptor_store { SERVICE_BYTES } else { Udp::default().receive_buffer_bytes };
    config.fit_socket_buffers(default_bytes, UdpMemory { cgroup_bytes, ..host_memory() });
}

/// Returns the memory that all UDP sockets together may use.
pub(crate) fn host_memory() -> UdpMemory {
    let setting = std::fs::read_to_string("/proc/sys/net/ipv4/udp_mem").unwrap_or_default();
    memory_of(&setting, rustix::param::page_size() as u64, eventstream_nic::host_memory_bytes())
}

/// Only the first of the setting's three values matters. Above it, the kernel grants a UDP socket just `udp_rmem_min`.
fn memory_of(setting: &str, page_bytes: u64, host_bytes: u64) -> UdpMemory {
    match setting.split_whitespace().next().and_then(|pages| pages.parse::<u64>().ok()) {
        Some(pages) => UdpMemory { bytes: pages.saturating_mul(page_bytes), is_assumed: false, cgroup_bytes: None },
        // See `udp_init` in net/ipv4/udp.c.
        None => UdpMemory { bytes: host_bytes / 8 / 4 * 3, is_assumed: true, cgroup_bytes: None },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_is_the_first_value_or_the_kernels_default() {
        let limits = ["1024\t2048\t4096\n", ""].map(|setting| memory_of(setting, 4096, 1 << 30));
        assert_eq!(limits.map(|memory| (memory.bytes >> 20, memory.is_assumed)), [(4, false), (96, true)]);
    }
}
