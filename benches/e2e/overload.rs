//! The cases of `cargo xtask bench overload`: floods and stalls, with the receivers that must store events during them.

use std::time::Duration;

use eventstream_harness::specialists::NFCAPD;

use super::candidate::Candidate;
use super::case::{Case, Disturbance, Load, Overload};
use super::collector::{Collector, RSYSLOG, rsyslog};
use super::decoding::{STORE_SYSLOG, STORES, peer, with_xdp};
use super::metric::{FLOOD_RATE, FLOOD_STORED, LOST, MEMORY, Metric, OFFERED_RATE, STORED, STORED_RATE};

pub const FLOWS: &str = "netflow9 --varied";
pub const FLOOD_COLLECTOR: &Collector = &NFCAPD;

/// The configuration that loses least. The one that is tuned for CPU time has no queue, and so stops reading its socket
/// while the disk is paused.
const RSYSLOG_QUEUED: Collector = Collector {
    settings: "`imudp` with an 8 MiB socket buffer and `batchSize` 128, no DNS lookups, the default queue and `omfile`; \
               never syncs",
    configure: |command, setup| {
        rsyslog(command, setup, "", [r#"batchSize="128""#, r#"global(net.enableDNS="off")"#, ""])
    },
    ..RSYSLOG
};

const SYSLOG_STORES: &[Candidate] = &[STORE_SYSLOG, with_xdp(STORE_SYSLOG), peer("rsyslog", &RSYSLOG_QUEUED)];

pub const CASES: &[Case] = &[
    flows("flows_500k", "500,000 flows/s, written to disk.", 500_000),
    flows("flows_1m", "Up to 1 million flows/s, written to disk.", 1_000_000),
    flows("flows_2m", "Up to 2 million flows/s, written to disk.", 2_000_000),
    flows("flows_4m", "Up to 4 million flows/s, written to disk.", 4_000_000),
    syslog(
        "disk_pause",
        "50,000 syslog messages/s, parsed and written to a file system that is frozen for 1 s.",
        (50_000, Disturbance::DiskPause(Duration::from_secs(1))),
        &[STORED, LOST, MEMORY],
    ),
    syslog(
        "process_pause",
        "100,000 syslog messages/s, parsed and written to disk by a process that is stopped for 150 ms.",
        (100_000, Disturbance::ProcessPause(Duration::from_millis(150))),
        &[STORED, LOST, MEMORY],
    ),
    syslog(
        "quiet_sender",
        "100 syslog messages/s, during a flood of up to 4 million flows/s on another port. One engine stores both. \
         Beside rsyslog, nfcapd stores the flows.",
        (100, Disturbance::Flood { flows_per_s: 4_000_000 }),
        &[STORED, LOST, FLOOD_RATE, FLOOD_STORED],
    ),
];

const fn flows(name: &'static str, about: &'static str, records_per_s: u64) -> Case {
    let load = Load::Overload(Overload { protocol: FLOWS, records_per_s, disturbance: Disturbance::None });
    Case { name, about, load, candidates: STORES, metrics: &[OFFERED_RATE, STORED_RATE, STORED, LOST, MEMORY] }
}

const fn syslog(
    name: &'static str,
    about: &'static str,
    (records_per_s, disturbance): (u64, Disturbance),
    metrics: &'static [Metric],
) -> Case {
    let load = Load::Overload(Overload { protocol: "syslog", records_per_s, disturbance });
    Case { name, about, load, candidates: SYSLOG_STORES, metrics }
}
