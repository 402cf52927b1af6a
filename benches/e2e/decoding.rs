//! The candidates of the cases that decode, filter and summarize, and the collectors that they are compared with.

use std::fs;
use std::io;
use std::process::Command;

use eventstream_harness::program_version;
use eventstream_harness::specialists::{NFCAPD, number};

use super::candidate::{Backend, Candidate, Persistence, Receiver};
use super::collector::{Collector, RSYSLOG, RSYSLOG_TUNED, RSYSLOG_TUNING, Setup, Stored, rsyslog};

/// The traffic that a candidate receives, and what it must do with it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Work {
    /// Sum the bytes of flows by their source.
    SumFlows,
    /// Write every flow to disk.
    StoreFlows,
    /// Write the syslog messages to disk that are not debug messages.
    FilterSyslog,
    /// Write every syslog message to disk, with its `key=value` pairs as fields.
    ExtractPairs,
    /// Look up both addresses of each flow, and sum the bytes by customer and by pair of AS numbers.
    SumNetworks,
}

impl Work {
    /// Returns the arguments for `blast`.
    pub fn traffic(self) -> &'static str {
        match self {
            Self::SumFlows | Self::StoreFlows | Self::SumNetworks => "--devices netflow9 --varied",
            Self::FilterSyslog => "--devices syslog --debug-percent 90",
            Self::ExtractPairs => "--devices syslog --firewall",
        }
    }
}

pub const SOCKET: Candidate =
    Candidate { persistence: Persistence::Log, ..Candidate::new("engine, socket", Receiver::Engine(Backend::Socket)) };

const SUM: Candidate = Candidate {
    input: "decode: flow, keep: none, summaries: [{topic: sums, every: 1m, by: [src_as], sum: [bytes, packets]}]",
    ..SOCKET
};
pub const STORE: Candidate = Candidate { input: "decode: flow, topic: flows", ..SOCKET };
pub const STORE_SYSLOG: Candidate = Candidate { input: "decode: syslog, topic: syslog", ..SOCKET };
const FILTER: Candidate = Candidate { input: "decode: syslog, topic: syslog, where: 'severity <= info'", ..SOCKET };

pub const fn with_xdp(engine: Candidate) -> Candidate {
    Candidate { name: "engine, AF_XDP", receiver: Receiver::Engine(Backend::Xdp), ..engine }
}

pub const fn peer(name: &'static str, collector: &'static Collector) -> Candidate {
    Candidate { persistence: Persistence::Log, ..Candidate::new(name, Receiver::Collector(collector)) }
}

pub const SUMS: &[Candidate] = &[SUM, with_xdp(SUM), peer("nfacctd", &NFACCTD)];
pub const STORES: &[Candidate] = &[STORE, with_xdp(STORE), peer("nfcapd", &NFCAPD)];
pub const FILTERS: &[Candidate] =
    &[FILTER, with_xdp(FILTER), peer("rsyslog", &RSYSLOG_INFO), peer("rsyslog, tuned", &RSYSLOG_INFO_TUNED)];

pub const EXPORTERS: &[Candidate] = &[
    Candidate { name: "250 exporters", traffic: "--exporters 250", ..SUM },
    Candidate { name: "25 exporters", traffic: "--exporters 25", ..SUM },
];
pub const TEMPLATES: &[Candidate] = &[
    Candidate { name: "1,000 templates", traffic: "--templates 100", ..SUM },
    Candidate { name: "100 templates", traffic: "--templates 10", ..SUM },
];
pub const KEYS: &[Candidate] = &[
    Candidate {
        name: "/17 networks",
        input: "decode: flow, keep: none, \
                summaries: [{topic: sums, every: 1m, by: [src_addr/17], sum: [bytes, packets], max_keys: 163840}]",
        ..SOCKET
    },
    Candidate {
        name: "/13 networks",
        input: "decode: flow, keep: none, \
                summaries: [{topic: sums, every: 1m, by: [src_addr/13], sum: [bytes, packets]}]",
        ..SOCKET
    },
];

const RSYSLOG_INFO: Collector = Collector {
    settings: "`imudp` with an 8 MiB socket buffer, the selector `*.info` and `omfile`; never syncs",
    configure: |command, setup| rsyslog(command, setup, "*.info", ["", "", ""]),
    ..RSYSLOG
};

const RSYSLOG_INFO_TUNED: Collector =
    Collector { configure: |command, setup| rsyslog(command, setup, "*.info", RSYSLOG_TUNING), ..RSYSLOG_TUNED };

pub const NFACCTD: Collector = Collector {
    program: "nfacctd",
    needs_sigint: true,
    version: || program_version("nfacctd", "-V"),
    settings: "the `print` plugin with `aggregate: src_as`, an 8 MiB socket buffer, and a 64 MiB queue with \
               64 KiB buffers between its two processes",
    configure: |command, setup| nfacctd(command, setup, "plugins: print[sums]\naggregate[sums]: src_as\n"),
    stored: |directory| {
        let text = fs::read_to_string(directory.join("sums.csv"))?;
        let rows = text.lines().filter(|line| !line.starts_with("SRC_"));
        let flow_bytes = rows.map(|row| number(row.rsplit(',').next())).sum::<io::Result<u64>>()?;
        Ok(Stored { records: None, flow_bytes: Some(flow_bytes) })
    },
};

/// Configures nfacctd. `plugins` must define a `print` plugin with the name `sums`.
pub fn nfacctd(command: &mut Command, Setup { address, directory, .. }: &Setup<'_>, plugins: &str) -> io::Result<()> {
    let config = format!(
        "nfacctd_ip: {}\nnfacctd_port: {}\nnfacctd_pipe_size: 8388608\nnfacctd_time_new: true\n\
         {plugins}plugin_pipe_size: 67108864\nplugin_buffer_size: 65536\n\
         print_output: csv\nprint_output_file[sums]: {}/sums.csv\nprint_output_file_append: true\n",
        address.ip(),
        address.port(),
        directory.display()
    );
    command.arg("-f").arg(directory.join("nfacctd.conf"));
    fs::write(directory.join("nfacctd.conf"), config)
}
