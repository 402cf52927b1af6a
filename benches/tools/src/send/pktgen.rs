//! Drives the kernel's `pktgen` packet generator. A kernel thread sends, while this thread configures it, waits and
//! reads its counters.
//!
//! On kernels without `pktgen`, [`super::afxdp`] sends the same packets.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;
use std::{fs, io, thread};

use super::during;
use crate::link::Link;
use crate::mix::{Content, Layout, Stamper, Tally};
use crate::pace::Schedule;
use crate::packet::Endpoints;
use crate::report::{FlowOutcome, Outcome};

const PKTGEN_DIRECTORY: &str = "/proc/net/pktgen";
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Returns whether `pktgen` is available, loading its module if necessary.
pub fn has_pktgen() -> bool {
    let is_there = || Path::new(PKTGEN_DIRECTORY).exists();
    let load = || Command::new("modprobe").arg("pktgen").stderr(Stdio::null()).status();
    is_there() || (load().is_ok_and(|status| status.success()) && is_there())
}

/// Guard that removes all devices from a `pktgen` thread when dropped.
struct Device(String);

impl Drop for Device {
    fn drop(&mut self) {
        let _ = write(&self.0, "rem_device_all");
    }
}

/// Sends one packet per `interval` from the `pktgen` thread on `cpu`, until the schedule is over.
pub fn pktgen(
    endpoints: &Endpoints,
    link: &Link,
    layout: &Layout,
    (interval, cpu): (Duration, usize),
    schedule: impl FnOnce() -> Schedule,
) -> Result<(Outcome, Schedule), String> {
    debug_assert_eq!(layout.mix().content, Content::Pktgen);
    let thread = Device(format!("kpktgend_{cpu}"));
    write(&thread.0, "rem_device_all")?;
    write(&thread.0, &format!("add_device {}", link.name()))?;
    let mut schedule = schedule();
    for setting in settings(endpoints, layout.datagram_bytes(), interval, schedule.limit())? {
        write(link.name(), &setting)?;
    }
    let run = |schedule: &Schedule| {
        thread::scope(|scope| {
            // This write blocks until the generator stops.
            let start = scope.spawn(|| write("pgctrl", "start"));
            while !start.is_finished() {
                if schedule.is_over() {
                    let _ = write("pgctrl", "stop");
                }
                thread::sleep(POLL_INTERVAL);
            }
            start.join().unwrap_or_else(|_| Err("the thread that started pktgen panicked".to_owned())).err()
        })
    };
    // Skip the run for a count of zero, which `pktgen` would treat as unlimited.
    let failure = if schedule.limit() == 0 { None } else { run(&schedule) };
    let path = PathBuf::from(PKTGEN_DIRECTORY).join(link.name());
    let output = fs::read_to_string(&path).map_err(during(path.display()))?;
    let silent = || format!("{}: cannot parse the pktgen counters: {output:?}", path.display());
    let read = |key| number_after(&output, key).ok_or_else(silent);
    let datagrams = read("pkts-sofar:")?;
    let took = if datagrams == 0 { 0 } else { read("stopped:")?.saturating_sub(read("started:")?) };
    schedule.sent_elsewhere(datagrams, Duration::from_micros(took));
    let mut tally = Tally { datagrams, events: datagrams, ..Tally::default() };
    tally.priorities[Content::PRIORITY] = datagrams;
    let producer = Stamper::new(layout, 0).producer();
    let flow = FlowOutcome { name: thread.0.clone(), producer, next_sequence: datagrams, tally, completed: None };
    Ok((Outcome { flows: vec![flow], failure }, schedule))
}

fn settings(endpoints: &Endpoints, bytes: usize, interval: Duration, count: u64) -> Result<Vec<String>, String> {
    let (IpAddr::V4(source), IpAddr::V4(destination)) = (endpoints.source, endpoints.destination) else {
        return Err(format!("--dst {}: the pktgen generator only supports IPv4", endpoints.destination));
    };
    let mac = endpoints.destination_mac.map(|byte| format!("{byte:02x}")).join(":");
    let (from, to) = (endpoints.source_port, endpoints.destination_port);
    Ok(vec![
        // A count of zero runs until stopped.
        format!("count {}", if count == u64::MAX { 0 } else { count }),
        format!("delay {}", interval.as_nanos()),
        // The size includes the Ethernet, IPv4 and UDP headers.
        format!("pkt_size {}", bytes + 14 + 20 + 8),
        format!("dst_mac {mac}"),
        format!("dst {destination}"),
        format!("src_min {source}"),
        format!("src_max {source}"),
        format!("udp_src_min {from}"),
        format!("udp_src_max {from}"),
        format!("udp_dst_min {to}"),
        format!("udp_dst_max {to}"),
    ])
}

fn write(file: &str, command: &str) -> Result<(), String> {
    let path = Path::new(PKTGEN_DIRECTORY).join(file);
    // Each command must be sent in a single write.
    let written = fs::OpenOptions::new()
        .write(true)
        .open(&path)
        .and_then(|mut file| io::Write::write_all(&mut file, format!("{command}\n").as_bytes()));
    written.map_err(during(format!("{}: `{command}`", path.display())))
}

/// Parses the number after `key` in lines such as `pkts-sofar: 20000  errors: 0` and `started: 1200us  stopped:
/// 3400us`.
fn number_after(output: &str, key: &str) -> Option<u64> {
    output.split_whitespace().skip_while(|word| *word != key).nth(1)?.trim_end_matches("us").parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pktgen_settings_are_formatted_and_counters_parsed() {
        let endpoints = Endpoints {
            source_mac: [2, 0, 0, 0, 0, 1],
            destination_mac: [2, 0, 0, 0, 0, 0xfe],
            source: [198, 18, 0, 2].into(),
            destination: [198, 18, 0, 1].into(),
            source_port: 9,
            destination_port: 8_082,
        };
        let output = settings(&endpoints, 18, Duration::from_micros(5), u64::MAX).unwrap();
        for expected in ["count 0", "delay 5000", "pkt_size 60", "dst_mac 02:00:00:00:00:fe", "udp_dst_max 8082"] {
            assert!(output.iter().any(|setting| setting == expected), "{output:?}");
        }
        let other = Endpoints { source: IpAddr::V6([0; 16].into()), ..endpoints };
        assert!(settings(&other, 18, Duration::ZERO, 1).is_err());
        let output =
            "Params: count 5\n     pkts-sofar: 20000  errors: 0\n     started: 1200us  stopped: 3400us idle: 5us\n";
        assert_eq!(
            ["pkts-sofar:", "started:", "stopped:"].map(|key| number_after(output, key)),
            [Some(20_000), Some(1_200), Some(3_400)]
        );
        assert_eq!(number_after("Params: count 5", "pkts-sofar:"), None);
    }
}
