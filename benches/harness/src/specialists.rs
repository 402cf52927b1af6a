//! The collectors that each do one of the engine's jobs: nfcapd, rsyslog with a file per program, statsd and collectd.

use std::net::TcpListener;
use std::path::Path;
use std::process::Command;
use std::{fs, io};

use eventstream_support::process::{capture, find_program, tool};

use super::collector::{Collector, RSYSLOG_TUNED, RSYSLOG_TUNING, Setup, Stored, rsyslog_with};
use super::program_version;

/// The directory to which the recipe `syslog-to-files` writes, below a receiver's own.
pub const FILES_DIRECTORY: &str = "var/log";

pub const NFCAPD: Collector = Collector {
    program: "nfcapd",
    needs_sigint: false,
    version: || program_version("nfcapd", "-V"),
    settings: "an 8 MiB socket buffer; writes its binary format without compression, and never syncs",
    configure: |command, Setup { address, directory, buffer_bytes, .. }| {
        command.args(["-b", &address.ip().to_string(), "-p", &address.port().to_string()]);
        command.args(["-B", &buffer_bytes.to_string(), "-w"]).arg(directory);
        Ok(())
    },
    stored: |directory| {
        let text = capture(tool("nfdump").args(["-I", "-R"]).arg(directory));
        let text = text.map_err(|error| io::Error::other(error.to_string()))?;
        let total = |name| number(text.lines().find_map(|line| line.strip_prefix(name))).map(Some);
        Ok(Stored { records: total("Flows: ")?, flow_bytes: total("Bytes: ")? })
    },
};

pub const NFCAPD_LZ4: Collector = Collector {
    settings: "writes its binary format with LZ4, and never syncs",
    configure: |command, setup| (NFCAPD.configure)(command.arg("-y"), setup),
    ..NFCAPD
};

pub const RSYSLOG_FILES: Collector = Collector {
    settings: "the recipe's rules, `batchSize` 128, no main queue or DNS lookups, and all files kept open, each with \
               a 64 KiB buffer that is written only when it is full; never syncs",
    configure: rsyslog_files,
    stored: |directory| Ok(Stored { records: Some(count_lines(&directory.join(FILES_DIRECTORY))?), flow_bytes: None }),
    ..RSYSLOG_TUNED
};

fn rsyslog_files(command: &mut Command, setup: &Setup<'_>) -> io::Result<()> {
    let directory = setup.directory.join(FILES_DIRECTORY);
    let directory = directory.display();
    let options = r#"template="RSYSLOG_TraditionalFileFormat" ioBufferSize="64k" flushOnTXEnd="off""#;
    let rules = format!(
        r#"$MaxOpenFiles 8192
        global(net.enableDNS="off")
        template(name="path" type="string" string="{directory}/hosts/%hostname%/%programname:::lowercase%.log")
        if $syslogseverity == 7 or $msg contains "Connection from UDP: [" then stop
        if $programname == "sshd" then {{ action(type="omfile" file="{directory}/sshd.log" {options}) stop }}
        if $programname == "sudo" then {{ action(type="omfile" file="{directory}/sudo.log" {options}) stop }}
        action(type="omfile" dynaFile="path" dynaFileCacheSize="4000" {options})"#
    );
    rsyslog_with(command, setup, [RSYSLOG_TUNING[0], RSYSLOG_TUNING[1]], &rules)
}

/// Counts the lines of all files below `path`.
pub fn count_lines(path: &Path) -> io::Result<u64> {
    if path.is_dir() {
        return fs::read_dir(path)?.map(|entry| count_lines(&entry?.path())).sum();
    }
    Ok(fs::read(path)?.iter().filter(|byte| **byte == b'\n').count() as u64)
}

pub const STATSD: Collector = Collector {
    program: "statsd",
    needs_sigint: false,
    version: || {
        let package = || fs::read(find_program("statsd")?.canonicalize().ok()?.parent()?.join("../package.json")).ok();
        let package: serde_json::Value = serde_json::from_slice(&package().unwrap_or_default()).unwrap_or_default();
        let version = package["version"].as_str().unwrap_or("(unknown version)");
        format!("statsd {version} on {}", program_version("node", "--version"))
    },
    settings: "the recipe's flush interval and percentiles, and the Graphite backend",
    configure: statsd,
    // The results are at the Graphite port.
    stored: |_| Ok(Stored::default()),
};

fn statsd(command: &mut Command, Setup { address, directory, graphite_port, .. }: &Setup<'_>) -> io::Result<()> {
    let management_port = TcpListener::bind("127.0.0.1:0")?.local_addr()?.port();
    let config = serde_json::json!({
        "address": address.ip().to_string(), "port": address.port(),
        "mgmt_address": "127.0.0.1", "mgmt_port": management_port,
        "graphiteHost": "127.0.0.1", "graphitePort": graphite_port,
        "flushInterval": 5_000, "percentThreshold": [50, 90, 99.9],
    });
    // statsd 0.9.0 calls `util.log`, which Node.js 23 removed.
    fs::write(directory.join("preload.js"), "require('util').log ??= console.log;")?;
    command.env("NODE_OPTIONS", "--require ./preload.js").current_dir(directory);
    command.arg(directory.join("config.js"));
    fs::write(directory.join("config.js"), config.to_string())
}

pub const COLLECTD: Collector = Collector {
    program: "collectd",
    version: || program_version("collectd", "-h"),
    settings: "the `statsd` and `write_graphite` plugins, with one read and one write thread, and the recipe's flush \
               interval and percentiles; writes 8 statistics per timer, which is fewer than the recipe does",
    configure: collectd,
    ..STATSD
};

fn collectd(command: &mut Command, Setup { address, directory, graphite_port, .. }: &Setup<'_>) -> io::Result<()> {
    // One write thread is the cheapest, because all of them would share the lock of the one connection.
    let config = format!(
        r#"Hostname "collectd"
        BaseDir "{}"
        Interval 5
        ReadThreads 1
        WriteThreads 1
        LoadPlugin statsd
        LoadPlugin write_graphite
        <Plugin statsd>
            Host "{}"
            Port "{}"
            CounterSum true
            TimerLower true
            TimerUpper true
            TimerSum true
            TimerCount true
            TimerPercentile 50
            TimerPercentile 90
            TimerPercentile 99.9
        </Plugin>
        <Plugin write_graphite>
            <Node "graphite">
                Host "127.0.0.1"
                Port "{graphite_port}"
            </Node>
        </Plugin>
"#,
        directory.display(),
        address.ip(),
        address.port()
    );
    command.args(["-f", "-C"]).arg(directory.join("collectd.conf"));
    fs::write(directory.join("collectd.conf"), config)
}

/// Parses a count in a collector's output.
pub fn number(text: Option<&str>) -> io::Result<u64> {
    text.and_then(|text| text.trim().parse().ok()).ok_or_else(|| io::Error::other(format!("{text:?} is not a count")))
}
