//! The kernel's own packet generator, `pktgen`: a kernel thread sends, and this one sets it up, waits, and reads its counts.
//!
//! Where the kernel has none, [`super::afxdp`] sends the same packets.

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

const FOLDER: &str = "/proc/net/pktgen";
const LOOK: Duration = Duration::from_millis(5);

/// Whether this kernel has the generator. Loads its module if it can.
pub fn has_pktgen() -> bool {
    let is_there = || Path::new(FOLDER).exists();
    let load = || Command::new("modprobe").arg("pktgen").stderr(Stdio::null()).status();
    is_there() || (load().is_ok_and(|status| status.success()) && is_there())
}

/// Gives the device back, however the run ends.
struct Device(String);

impl Drop for Device {
    fn drop(&mut self) {
        let _ = write(&self.0, "rem_device_all");
    }
}

/// Sends until the schedule's time, count or a signal ends it: from the kernel's thread on `cpu`, a packet each `interval`.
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
            // Returns when the generator has ended.
            let start = scope.spawn(|| write("pgctrl", "start"));
            while !start.is_finished() {
                if schedule.is_over() {
                    let _ = write("pgctrl", "stop");
                }
                thread::sleep(LOOK);
            }
            start.join().unwrap_or_else(|_| Err("the thread that started pktgen has ended in a panic".to_owned())).err()
        })
    };
    // To the kernel a count of zero is no limit.
    let failure = if schedule.limit() == 0 { None } else { run(&schedule) };
    let path = PathBuf::from(FOLDER).join(link.name());
    let said = fs::read_to_string(&path).map_err(during(path.display()))?;
    let silent = || format!("{}: it does not say what was sent: {said:?}", path.display());
    let read = |key| number_behind(&said, key).ok_or_else(silent);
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
        return Err(format!("--dst {}: the kernel's generator is used for IPv4 only", endpoints.destination));
    };
    let mac = endpoints.destination_mac.map(|byte| format!("{byte:02x}")).join(":");
    let (from, to) = (endpoints.source_port, endpoints.destination_port);
    Ok(vec![
        // Without one it goes on until it is stopped.
        format!("count {}", if count == u64::MAX { 0 } else { count }),
        format!("delay {}", interval.as_nanos()),
        // With the Ethernet, IPv4 and UDP headers.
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
    let path = Path::new(FOLDER).join(file);
    // A command is one write.
    let written = fs::OpenOptions::new()
        .write(true)
        .open(&path)
        .and_then(|mut file| io::Write::write_all(&mut file, format!("{command}\n").as_bytes()));
    written.map_err(during(format!("{}: `{command}`", path.display())))
}

/// Of lines such as `pkts-sofar: 20000  errors: 0` and `started: 1200us  stopped: 3400us`.
fn number_behind(said: &str, key: &str) -> Option<u64> {
    said.split_whitespace().skip_while(|word| *word != key).nth(1)?.trim_end_matches("us").parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_generator_is_told_where_to_and_asked_how_much() {
        let endpoints = Endpoints {
            source_mac: [2, 0, 0, 0, 0, 1],
            destination_mac: [2, 0, 0, 0, 0, 0xfe],
            source: [198, 18, 0, 2].into(),
            destination: [198, 18, 0, 1].into(),
            source_port: 9,
            destination_port: 8_082,
        };
        let said = settings(&endpoints, 18, Duration::from_micros(5), u64::MAX).unwrap();
        for expected in ["count 0", "delay 5000", "pkt_size 60", "dst_mac 02:00:00:00:00:fe", "udp_dst_max 8082"] {
            assert!(said.iter().any(|setting| setting == expected), "{said:?}");
        }
        let other = Endpoints { source: IpAddr::V6([0; 16].into()), ..endpoints };
        assert!(settings(&other, 18, Duration::ZERO, 1).is_err());
        let said =
            "Params: count 5\n     pkts-sofar: 20000  errors: 0\n     started: 1200us  stopped: 3400us idle: 5us\n";
        assert_eq!(
            ["pkts-sofar:", "started:", "stopped:"].map(|key| number_behind(said, key)),
            [Some(20_000), Some(1_200), Some(3_400)]
        );
        assert_eq!(number_behind("Params: count 5", "pkts-sofar:"), None);
    }
}
