//! Starts third-party UDP collectors, and reads their results.
//!
//! To compare the engine with another collector, define a [`Collector`] in `specialists`, and add a case that uses it.

use std::fs;
use std::net::{SocketAddr, UdpSocket};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use eventstream_support::process::{self, Process};
use eventstream_support::signals::Stop;
use eventstream_support::{Error, Result};
use rustix::net::sockopt;
use rustix::process::{PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};

use super::child::{self, pinned};
use super::program_version;

/// Maximum time for a collector to empty its socket after the load stops.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// One configuration of a third-party collector. It is skipped if the collector is not installed.
#[derive(Debug)]
pub struct Collector {
    pub program: &'static str,
    /// Returns its name and version.
    pub version: fn() -> String,
    /// Whether it ignores SIGTERM, so that the caller must stop it with SIGINT.
    pub needs_sigint: bool,
    /// A description of the configuration, in Markdown.
    pub settings: &'static str,
    /// Writes any configuration files, and adds the arguments that run the collector in the foreground.
    pub configure: fn(&mut Command, &Setup<'_>) -> std::io::Result<()>,
    /// Reads the results in the collector's directory. Called after the collector has exited.
    pub stored: fn(&Path) -> std::io::Result<Stored>,
}

/// The totals of a receiver's results, as far as they reveal them.
#[derive(Clone, Copy, Debug, Default)]
pub struct Stored {
    pub records: Option<u64>,
    /// Sum of the flows' byte counters.
    pub flow_bytes: Option<u64>,
}

/// Parameters for starting a collector.
pub struct Setup<'a> {
    pub address: SocketAddr,
    /// An empty directory for the collector's configuration and output.
    pub directory: &'a Path,
    /// Whether the collector writes events to disk instead of discarding them.
    pub stores: bool,
    /// The size of the socket buffer that the collector requests.
    pub buffer_bytes: usize,
    /// The loopback port to which a statsd server writes its results, in Graphite's plain text protocol.
    pub graphite_port: u16,
}

impl<'a> Setup<'a> {
    /// Returns the parameters of a collector that stores events, with the engine's default socket buffer.
    pub fn new(address: impl Into<SocketAddr>, directory: &'a Path) -> Self {
        Self { address: address.into(), directory, stores: true, buffer_bytes: 8 << 20, graphite_port: 0 }
    }
}

pub const RSYSLOG: Collector = Collector {
    program: "rsyslogd",
    version: || program_version("rsyslogd", "-v"),
    needs_sigint: false,
    settings: "`imudp` with an 8 MiB socket buffer and `omfile`, otherwise default settings; never syncs",
    configure: |command, setup| rsyslog(command, setup, "", ["", "", ""]),
    stored: |directory| {
        let records = fs::read_to_string(directory.join("messages"))?.lines().count() as u64;
        Ok(Stored { records: Some(records), flow_bytes: None })
    },
};

/// An rsyslog configuration tuned for one CPU. It handles each message on the input thread and batches its writes.
pub const RSYSLOG_TUNED: Collector = Collector {
    settings: "also `batchSize` 128, no main queue, and a 256 KiB output buffer that is written only when it is full",
    configure: |command, setup| rsyslog(command, setup, "", RSYSLOG_TUNING),
    ..RSYSLOG
};

pub const RSYSLOG_TUNING: [&str; 3] =
    [r#"batchSize="128""#, r#"main_queue(queue.type="Direct")"#, r#"ioBufferSize="256k" flushOnTXEnd="off""#];

/// Configures rsyslog to write one file. `selector` precedes that action.
pub fn rsyslog(
    command: &mut Command,
    setup: &Setup<'_>,
    selector: &str,
    [input, queue, output]: [&str; 3],
) -> std::io::Result<()> {
    let file = if setup.stores { setup.directory.join("messages") } else { "/dev/null".into() };
    let rules = format!("{selector} action(type=\"omfile\" file=\"{}\" {output})", file.display());
    rsyslog_with(command, setup, [input, queue], &rules)
}

pub fn rsyslog_with(
    command: &mut Command,
    Setup { address, directory, buffer_bytes, .. }: &Setup<'_>,
    [input, queue]: [&str; 2],
    rules: &str,
) -> std::io::Result<()> {
    let config = format!(
        "{queue}\nmodule(load=\"imudp\" {input})\n\
         input(type=\"imudp\" address=\"{}\" port=\"{}\" rcvbufSize=\"{buffer_bytes}\")\n{rules}\n",
        address.ip(),
        address.port()
    );
    command.args(["-n", "-f"]).arg(directory.join("rsyslog.conf")).arg("-i").arg(directory.join("pid"));
    fs::write(directory.join("rsyslog.conf"), config)
}

impl Collector {
    /// Reads the results in `directory`, after the collector has exited.
    pub fn read_back(&self, directory: &Path) -> Result<Stored> {
        (self.stored)(directory)
            .map_err(|error| Error::of_io(&format!("cannot read the output of {}", self.program), &error))
    }

    /// Starts the collector, pinned to `cpu` if one is given, and waits until it has bound its port.
    pub fn start(&self, cpu: Option<usize>, setup: &Setup<'_>, stop: &Stop) -> Result<Process> {
        let mut command = pinned(self.program, cpu)?;
        (self.configure)(&mut command, setup).map_err(|error| Error::of_io(self.program, &error))?;
        command.stderr(Stdio::null());
        let is_bound = || Socket::of(setup.address.port()).is_ok_and(|socket| socket.is_some());
        child::start_when(command, is_bound, stop)
    }
}

/// Raises the buffers of a running collector's sockets on `port` to `bytes`, as larger values of
/// `net.core.rmem_default` and `rmem_max` would, but without changing the host. statsd and collectd have no such
/// setting. Without root, the kernel caps the size, as it does for the engine.
pub fn raise_buffer(collector: &Process, port: u16, bytes: usize) -> Result<()> {
    let raise = || -> std::io::Result<()> {
        let process = pidfd_open(collector.pid(), PidfdFlags::empty())?;
        for entry in fs::read_dir(format!("/proc/{}/fd", collector.id()))? {
            let Ok(number) = entry?.file_name().to_string_lossy().parse() else { continue };
            let socket = match pidfd_getfd(&process, number, PidfdGetfdFlags::empty()) {
                // The collector has closed the file since it was listed.
                Err(rustix::io::Errno::BADF) => continue,
                file => UdpSocket::from(file?),
            };
            if socket.local_addr().is_ok_and(|address| address.port() == port) {
                sockopt::set_socket_recv_buffer_size_force(&socket, bytes)
                    .or_else(|_| sockopt::set_socket_recv_buffer_size(&socket, bytes))?;
            }
        }
        Ok(())
    };
    raise().map_err(|error| Error::of_io("cannot raise the collector's socket buffer", &error))
}

/// Kernel statistics, summed over the IPv4 UDP sockets bound to a port.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Socket {
    waiting_bytes: u64,
    dropped: u64,
}

impl Socket {
    /// Reads the statistics for `port`. Returns `None` if no socket is bound to it.
    fn of(port: u16) -> Result<Option<Self>> {
        const PATH: &str = "/proc/net/udp";
        let text = fs::read_to_string(PATH).map_err(|error| Error::of_io(PATH, &error))?;
        Ok(parse(&text, port))
    }
}

/// Waits until the sockets on `port` are empty. Returns the number of datagrams that the kernel dropped there.
pub fn drain(port: u16, stop: &Stop) -> Result<u64> {
    let deadline = Instant::now() + DRAIN_TIMEOUT;
    while process::sleep(POLL_INTERVAL, stop) && Instant::now() < deadline {
        let socket = Socket::of(port)?.ok_or_else(|| Error::failed("the collector has closed its socket"))?;
        if socket.waiting_bytes == 0 {
            return Ok(socket.dropped);
        }
    }
    Err(Error::failed("timed out waiting for the collector to read its socket"))
}

/// Parses lines such as `3363: 00000000:3B24 00000000:0000 07 TX:RX ... DROPS`. The drop count is decimal, and the
/// other fields used are hexadecimal.
fn parse(table: &str, port: u16) -> Option<Socket> {
    let mut found = None;
    for line in table.lines().skip(1) {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let [_, local, _, _, queues, .., dropped] = fields.as_slice() else { continue };
        let hexadecimal = |text: &str| u64::from_str_radix(text.rsplit(':').next()?, 16).ok();
        if hexadecimal(local) != Some(u64::from(port)) {
            continue;
        }
        let socket: &mut Socket = found.get_or_insert_default();
        socket.waiting_bytes += hexadecimal(queues).unwrap_or(0);
        socket.dropped += dropped.parse::<u64>().unwrap_or(0);
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sockets_on_a_port_are_added_up() {
        let line = |port: &str, rx: u32, dropped: u32| {
            format!(
                "3363: 00000000:{port} 00000000:0000 07 00000000:{rx:08X} 00:00000000 00000000 0 0 2769 2 00 {dropped}\n"
            )
        };
        let table = ["head\n", &line("3B24", 17, 3), &line("3B25", 1, 1), &line("3B24", 2, 4)].concat();
        assert_eq!(parse(&table, 0x3b24), Some(Socket { waiting_bytes: 19, dropped: 7 }));
        assert_eq!(parse(&table, 1), None);
    }
}
