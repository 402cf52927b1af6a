//! Starts third-party syslog collectors and counts the messages they receive.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use eventstream_support::process::{self, capture, child_command, find_program};
use eventstream_support::signals::Stop;
use eventstream_support::{Error, Result};

use super::case::Collector;
use super::child::Process;

/// Socket receive buffer size to request. Both collectors use the largest size that the kernel allows.
const BUFFER_BYTES: u32 = 8 << 20;
/// Maximum time for a collector to drain its queues after the load stops.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

impl Collector {
    fn program_name(self) -> &'static str {
        match self {
            Collector::Rsyslog => "rsyslogd",
            Collector::SyslogNg => "syslog-ng",
        }
    }

    /// Returns the path of the executable, or `None` if it is not installed.
    pub fn program(self) -> Option<PathBuf> {
        find_program(self.program_name())
    }

    /// Returns the collector's name and version, or a note that it is not installed.
    pub fn described(self) -> String {
        let name = self.program_name();
        match self.program() {
            None => format!("{name} not installed"),
            Some(program) => {
                let flag = if self == Collector::Rsyslog { "-v" } else { "--version" };
                let output = capture(Command::new(program).arg(flag)).unwrap_or_default();
                format!("{name} {}", version(&output))
            }
        }
    }

    /// Starts the collector, pinned to one CPU. It listens on `port`, parses each message and writes it to `/dev/null`.
    pub fn start(self, cpu: usize, port: u16, directory: &Path, stop: &Stop) -> Result<Process> {
        let missing = |name: &str| Error::failed(format!("{name} is not installed"));
        let program = self.program().ok_or_else(|| missing(self.program_name()))?;
        let path = |name: &str| directory.join(name).to_string_lossy().into_owned();
        let file = path("collector.conf");
        fs::write(&file, self.config(port, directory)).map_err(|error| Error::of_io(&file, &error))?;
        let mut command = child_command(find_program("taskset").ok_or_else(|| missing("taskset"))?);
        command.args(["-c", &cpu.to_string()]).arg(program);
        match self {
            Collector::Rsyslog => command.args(["-n", "-f", &file, "-i", &path("collector.pid")]),
            Collector::SyslogNg => {
                command.args(["-F", "--no-caps", "-f", &file, "-p", &path("collector.pid")]);
                command.args(["-R", &path("collector.persist"), "-c", &path("collector.ctl")])
            }
        };
        command.stderr(Stdio::null());
        Process::start_when(command, || Socket::of(port).is_ok_and(|socket| socket.is_some()), stop)
    }

    fn config(self, port: u16, directory: &Path) -> String {
        match self {
            Collector::Rsyslog => format!(
                "global(workDirectory=\"{}\")\nmodule(load=\"imudp\" batchSize=\"128\")\n\
                 input(type=\"imudp\" port=\"{port}\" rcvbufSize=\"{BUFFER_BYTES}\")\n\
                 action(type=\"omfile\" file=\"/dev/null\")\n",
                directory.display()
            ),
            // The syslog-ng manual recommends several sockets for UDP. With flow control, excess messages are dropped
            // at the socket, where the kernel counts them.
            Collector::SyslogNg => {
                let source = |name: &str| {
                    format!(
                        "network(transport(udp) port({port}) so-reuseport(yes) so-rcvbuf({BUFFER_BYTES}) \
                         persist-name({name}));"
                    )
                };
                format!(
                    "@version: 3.35\noptions {{ threaded(yes); }};\nsource in {{ {} {} }};\n\
                     destination out {{ file(/dev/null); }};\n\
                     log {{ source(in); destination(out); flags(flow-control); }};\n",
                    source("one"),
                    source("two")
                )
            }
        }
    }
}

/// Kernel statistics, summed over the IPv4 UDP sockets bound to a port.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Socket {
    waiting_bytes: u64,
    pub dropped: u64,
}

impl Socket {
    /// Reads the statistics for `port`. Returns `None` if no socket is bound to it.
    pub fn of(port: u16) -> Result<Option<Self>> {
        const PATH: &str = "/proc/net/udp";
        let text = fs::read_to_string(PATH).map_err(|error| Error::of_io(PATH, &error))?;
        Ok(parse(&text, port))
    }
}

/// Waits until a collector has drained its queues. Returns its total CPU time and the number of dropped datagrams.
pub fn settled(collector: &Process, port: u16, stop: &Stop) -> Result<(f64, u64)> {
    let deadline = Instant::now() + DRAIN_TIMEOUT;
    let mut before = collector.cpu_seconds()?;
    loop {
        process::sleep(POLL_INTERVAL, stop);
        let (now, socket) = (collector.cpu_seconds()?, Socket::of(port)?.unwrap_or_default());
        if socket.waiting_bytes == 0 && now - before < POLL_INTERVAL.as_secs_f64() / 50.0 {
            return Ok((now, socket.dropped));
        }
        if stop.requested() || Instant::now() > deadline {
            return Err(Error::failed("timed out waiting for the collector to drain its queues"));
        }
        before = now;
    }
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

/// Extracts the version from output such as `rsyslogd  8.2302.0 (aka 2023.02) compiled with:` or `syslog-ng 3
/// (3.38.1)`.
fn version(output: &str) -> &str {
    let line = output.lines().next().unwrap_or_default();
    let word = line.split_whitespace().map(|word| word.trim_matches(['(', ')'])).find(|word| word.contains('.'));
    word.unwrap_or("(unknown version)")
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

    #[test]
    fn versions_are_found_in_the_first_line() {
        assert_eq!(version("rsyslogd  8.2302.0 (aka 2023.02) compiled with:\n\tPLATFORM: x.y"), "8.2302.0");
        assert_eq!(version("syslog-ng 3 (3.38.1)\nConfig version: 3.35"), "3.38.1");
        assert_eq!(version(""), "(unknown version)");
    }
}
