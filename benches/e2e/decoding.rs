//! The candidates of the cases that decode, filter and summarize, and the collectors that they are compared with.

use std::fs;
use std::io;
use std::process::Command;

use eventstream_harness::program_version;
use eventstream_support::process::{capture, find_program, tool};

use super::candidate::{Backend, Candidate, Persistence, Receiver};
use super::collector::{Collector, RSYSLOG, RSYSLOG_TUNED, RSYSLOG_TUNING, Setup, Stored, rsyslog};

/// The traffic that a candidate receives, and what it must do with it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Work {
    /// Sum the bytes of flows by source address.
    SumFlows,
    /// Write every flow to disk.
    StoreFlows,
    /// Write the syslog messages to disk that are not debug messages.
    FilterSyslog,
    /// Aggregate statsd values.
    Statsd,
    /// Write the syslog messages that are not debug messages to one text file per host and program.
    WriteFiles,
    /// Write every syslog message to disk, with its `key=value` pairs as fields.
    ExtractPairs,
    /// Look up both addresses of each flow, and sum the bytes by customer and by pair of AS numbers.
    SumNetworks,
}

impl Work {
    /// Returns the arguments for `blast`.
    pub fn traffic(self) -> &'static str {
        match self {
            Self::SumFlows => "--devices netflow9",
            Self::StoreFlows => "--devices netflow9 --varied",
            Self::FilterSyslog => "--devices syslog --debug-percent 90",
            Self::Statsd => "--devices statsd --lines 37",
            Self::WriteFiles => "--devices syslog --debug-percent 10",
            Self::ExtractPairs => "--devices syslog --firewall",
            Self::SumNetworks => "--devices netflow9 --sources 1599000",
        }
    }
}

pub const SOCKET: Candidate =
    Candidate { persistence: Persistence::Log, ..Candidate::new("engine, socket", Receiver::Engine(Backend::Socket)) };

const SUM: Candidate = Candidate {
    input: "decode: flow, keep: none, summaries: [{topic: sums, every: 1m, by: [src_addr], sum: [bytes, packets]}]",
    ..SOCKET
};
/// Has a table that is large enough for ten times the keys.
const SUM_LARGE: Candidate = Candidate {
    input: "decode: flow, keep: none, \
            summaries: [{topic: sums, every: 1m, by: [src_addr], sum: [bytes, packets], max_keys: 163840}]",
    ..SOCKET
};
pub const STORE: Candidate = Candidate { input: "decode: flow, topic: flows", ..SOCKET };
const FILTER: Candidate = Candidate { input: "decode: syslog, topic: syslog, where: 'severity <= info'", ..SOCKET };
const AGGREGATE: Candidate =
    Candidate { input: "decode: statsd, topic: metrics", persistence: Persistence::Nothing, ..SOCKET };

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
pub const AGGREGATES: &[Candidate] = &[AGGREGATE, with_xdp(AGGREGATE), peer("statsd", &STATSD)];

pub const EXPORTERS: &[Candidate] = &[
    Candidate { name: "250 exporters", traffic: "--exporters 250", ..SUM },
    Candidate { name: "25 exporters", traffic: "--exporters 25", ..SUM },
];
pub const TEMPLATES: &[Candidate] = &[
    Candidate { name: "1,000 templates", traffic: "--templates 100", ..SUM },
    Candidate { name: "100 templates", traffic: "--templates 10", ..SUM },
];
pub const KEYS: &[Candidate] = &[
    Candidate { name: "100,000 keys", traffic: "--sources 100000", ..SUM_LARGE },
    Candidate { name: "10,000 keys", ..SUM },
];

const RSYSLOG_INFO: Collector = Collector {
    settings: "`imudp` with an 8 MiB socket buffer, the selector `*.info` and `omfile`; never syncs",
    configure: |command, setup| rsyslog(command, setup, "*.info", ["", "", ""]),
    ..RSYSLOG
};

const RSYSLOG_INFO_TUNED: Collector =
    Collector { configure: |command, setup| rsyslog(command, setup, "*.info", RSYSLOG_TUNING), ..RSYSLOG_TUNED };

pub const NFCAPD: Collector = Collector {
    program: "nfcapd",
    needs_sigint: false,
    version: || program_version("nfcapd", "-V"),
    settings: "an 8 MiB socket buffer; writes its binary format without compression, and never syncs",
    configure: |command, Setup { address, directory, .. }| {
        command.args(["-b", &address.ip().to_string(), "-p", &address.port().to_string(), "-B", "8388608", "-w"]);
        command.arg(directory);
        Ok(())
    },
    stored: |directory| {
        let text = capture(tool("nfdump").args(["-I", "-R"]).arg(directory));
        let text = text.map_err(|error| io::Error::other(error.to_string()))?;
        let total = |name| number(text.lines().find_map(|line| line.strip_prefix(name))).map(Some);
        Ok(Stored { records: total("Flows: ")?, flow_bytes: total("Bytes: ")? })
    },
};

pub const NFACCTD: Collector = Collector {
    program: "nfacctd",
    needs_sigint: true,
    version: || program_version("nfacctd", "-V"),
    settings: "the `print` plugin with `aggregate: src_host`, an 8 MiB socket buffer, and a 64 MiB queue with \
               64 KiB buffers between its two processes",
    configure: |command, setup| nfacctd(command, setup, "plugins: print[sums]\naggregate[sums]: src_host\n"),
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

const STATSD: Collector = Collector {
    program: "statsd",
    needs_sigint: false,
    version: || {
        let package = || fs::read(find_program("statsd")?.canonicalize().ok()?.parent()?.join("../package.json")).ok();
        let package: serde_json::Value = serde_json::from_slice(&package().unwrap_or_default()).unwrap_or_default();
        let version = package["version"].as_str().unwrap_or("(unknown version)");
        format!("statsd {version} on {}", program_version("node", "--version"))
    },
    settings: "an 8 MiB socket buffer, the 50th, 90th and 99th percentiles, and a backend that discards the results",
    configure: statsd,
    stored: |directory| {
        let records = number(Some(&fs::read_to_string(directory.join("count"))?))?;
        Ok(Stored { records: Some(records), flow_bytes: None })
    },
};

/// Replaces statsd's UDP server, which has no setting for the socket buffer.
const STATSD_SERVER: &str = "exports.start = ({ address, port }, receive) =>
  require('dgram').createSocket({ type: 'udp4', recvBufferSize: 8 << 20 }, receive).bind(port, address);";

/// A statsd backend that writes the number of valid lines to a file when statsd exits. Each datagram has 37 lines.
const STATSD_BACKEND: &str = "exports.init = (startup, config, events) => {
  let count = 0;
  events.on('packet', () => { count += 37; });
  events.on('flush', (time, metrics) => { count -= metrics.counters['statsd.bad_lines_seen']; });
  process.on('exit', () => require('fs').writeFileSync(`${__dirname}/count`, `${count}`));
  return true;
};";

fn statsd(command: &mut Command, Setup { address, directory, .. }: &Setup<'_>) -> io::Result<()> {
    let management_port = super::engine::free_tcp_port().map_err(|error| io::Error::other(error.to_string()))?;
    let config = serde_json::json!({
        "server": directory.join("server.js"), "address": address.ip().to_string(), "port": address.port(),
        "mgmt_address": "127.0.0.1", "mgmt_port": management_port,
        "percentThreshold": [50, 90, 99], "backends": [directory.join("backend.js")],
    });
    command.arg(directory.join("config.js"));
    let files = [("server.js", STATSD_SERVER), ("backend.js", STATSD_BACKEND), ("config.js", &config.to_string())];
    files.iter().try_for_each(|(name, text)| fs::write(directory.join(name), text))
}

fn number(text: Option<&str>) -> io::Result<u64> {
    text.and_then(|text| text.trim().parse().ok()).ok_or_else(|| io::Error::other(format!("{text:?} is not a count")))
}
