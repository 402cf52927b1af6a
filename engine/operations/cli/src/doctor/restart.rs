//! Estimates how long a gap between two runs the UDP receive buffers cover.

use std::time::Duration;

use eventstream_config::Config;
use eventstream_metrics::Report;

use super::check::Check;
use super::service::Service;
use crate::control_socket::running_report;
use crate::socket_buffers;

const CHECK: &str = "restart gap";
/// Time between the two reports from which the current rate is computed.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(300);
/// The shortest gap that the buffers should cover. They should also cover twice the last gap.
const GAP_SECONDS_MIN: f64 = 1.0;
/// The traffic that is assumed if there is none to measure.
const EXAMPLE: Traffic = Traffic { datagrams_per_s: 100_000.0, datagram_bytes: 100 };

#[derive(Clone, Copy)]
struct Traffic {
    datagrams_per_s: f64,
    datagram_bytes: u64,
}

impl Traffic {
    /// Returns the UDP traffic between two reports, if there was any.
    fn between(before: &Report, after: &Report) -> Option<Self> {
        let totals = |report: &Report| {
            let agents = report.ingest.iter().filter(|agent| agent.datagrams > 0);
            agents.fold((0, 0), |(datagrams, bytes), agent| (datagrams + agent.datagrams, bytes + agent.bytes))
        };
        let ((datagrams_before, bytes_before), (datagrams, bytes)) = (totals(before), totals(after));
        let datagrams = datagrams.saturating_sub(datagrams_before);
        let datagram_bytes = bytes.saturating_sub(bytes_before).checked_div(datagrams)?;
        Some(Self { datagrams_per_s: datagrams as f64 / (after.seconds - before.seconds), datagram_bytes })
    }

    /// Returns the time in which this traffic fills a buffer. The kernel charges each datagram for its whole
    /// allocation, which on veth and loopback is 832 bytes for a payload of 100, and 2,304 for one of 1,400.
    fn seconds_to_fill(self, buffer_bytes: u64) -> f64 {
        let allocation = self.datagram_bytes + 384;
        let charged_bytes = 256 + if allocation <= 576 { 576 } else { allocation.next_power_of_two() };
        buffer_bytes as f64 / charged_bytes as f64 / self.datagrams_per_s
    }
}

pub fn checks(config: &Config, service: Option<&Service>) -> Vec<Check> {
    let running = running_report(config);
    let traffic = running.as_ref().and_then(|before| {
        std::thread::sleep(SAMPLE_INTERVAL);
        Traffic::between(before, &running_report(config)?)
    });
    // The kernel doubles the requested size.
    let granted = running.as_ref().map(|report| report.udp_buffer_bytes).filter(|bytes| *bytes > 0);
    let has_store = service.map(|service| service.value("FileDescriptorStoreMax").is_some_and(|max| max != "0"));
    let mut fitted = config.clone();
    let limit_bytes = service.map_or_else(crate::cgroup::memory_limit_bytes, |service| service.limits().memory_bytes);
    socket_buffers::fit(&mut fitted, has_store == Some(true), limit_bytes);
    let buffer_bytes = granted.unwrap_or(2 * u64::from(fitted.udp.receive_buffer_bytes));
    let last_gap = running.and_then(|report| report.restart?.gap_seconds);
    let mut checks = vec![coverage(buffer_bytes, socket_buffers::host_memory().bytes, traffic, last_gap)];
    if has_store == Some(false) {
        let advice = Check::advice(CHECK, "the unit has no descriptor store", "every restart loses datagrams");
        checks.push(advice.with_fix("add the settings in docs/restarts.md#your-own-systemd-unit to the unit"));
    }
    checks
}

fn coverage(buffer_bytes: u64, host_limit_bytes: u64, measured: Option<Traffic>, last_gap: Option<f64>) -> Check {
    let (traffic, usable_bytes) = (measured.unwrap_or(EXAMPLE), buffer_bytes.min(host_limit_bytes));
    let (seconds, Traffic { datagrams_per_s, datagram_bytes }) = (traffic.seconds_to_fill(usable_bytes), traffic);
    let found = format!(
        "a receive buffer of {:.1} MiB covers a gap of {seconds:.2} s at {} {datagrams_per_s:.0} datagrams/s of \
         {datagram_bytes} bytes{}",
        usable_bytes as f64 / f64::from(2 << 20),
        if measured.is_some() { "the current" } else { "an assumed" },
        last_gap.map(|seconds| format!("; the last gap was {seconds:.2} s")).unwrap_or_default(),
    );
    let wanted_seconds = GAP_SECONDS_MIN.max(2.0 * last_gap.unwrap_or(0.0));
    if measured.is_none() || seconds >= wanted_seconds {
        return Check::ok(CHECK, format!("{found}; raise udp.receive_buffer_bytes to cover more"));
    }
    let wanted_bytes = ((usable_bytes as f64 * wanted_seconds / seconds) as u64).next_power_of_two();
    let mut fix = format!("set udp.receive_buffer_bytes to {}", (wanted_bytes / 2).min(1 << 30));
    if wanted_bytes > host_limit_bytes {
        fix += ", and raise net.ipv4.udp_mem";
    }
    Check::advice(CHECK, found, "a restart that takes longer loses datagrams").with_fix(fix)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fix_covers_a_second_or_twice_the_last_gap() {
        let check = |host_limit, last_gap| coverage(16 << 20, host_limit, Some(EXAMPLE), last_gap);
        assert!(check(u64::MAX, None).found.contains("8.0 MiB covers a gap of 0.20 s"));
        assert_eq!(check(u64::MAX, None).fix.unwrap(), "set udp.receive_buffer_bytes to 67108864");
        assert!(check(1 << 27, Some(1.0)).fix.unwrap().ends_with("134217728, and raise net.ipv4.udp_mem"));
        assert_eq!(coverage(16 << 20, u64::MAX, None, None).fix, None);
    }
}
