//! `cargo xtask bench nic`: measures the lossless rate and the CPU time per packet between two hosts.
//!
//! The sender runs the trials and controls the receiver over TCP. Each request and response is one line of JSON:
//!
//! ```text
//!   hello              the receiver's MAC address, driver and kernel
//!   xdp | socket       starts an engine on that path
//!   begin, end         enclose one trial; `end` returns the packet count and the CPU time
//!   stop               stops the engine and checks its ledger
//!   done               ends the session
//! ```

pub mod receiver;
pub mod sender;

use std::io::{BufRead as _, BufReader, ErrorKind, Read as _, Write as _};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use eventstream_support::signals::Stop;
use eventstream_support::{Error, Result};
use serde_json::Value;

use super::Programs;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum time to wait for a line from the other host. It exceeds the longest trial, which `cargo xtask` limits to 60
/// s.
const LINE_TIMEOUT: Duration = Duration::from_secs(120);
const LINE_BYTES_MAX: usize = 4_096;

/// Runs the sender or the receiver, as selected by `options`. `cargo xtask` parses the command line and passes the
/// options as a JSON object.
pub fn run(options: &str, programs: &Programs, stop: &Stop) -> Result<()> {
    let options: Value = serde_json::from_str(options).unwrap_or_default();
    let (Some(iface), Some(port)) = (options["iface"].as_str(), options["port"].as_u64()) else {
        return Err(Error::failed("start this benchmark with `cargo xtask bench nic`"));
    };
    let (port, cpu) = (port as u16, options["cpu"].as_u64().map(|cpu| cpu as usize));
    let Some(dst) = options["dst"].as_str().and_then(|dst| dst.parse().ok()) else {
        return receiver::Receiver::listen(programs, iface, port, cpu)?.serve(stop);
    };
    let sender = sender::Sender {
        blast: &programs.blast,
        iface,
        destination: std::net::SocketAddrV4::new(dst, port),
        dst_mac: options["dst_mac"].as_str(),
        owns_network: options["owns_network"] == true,
        cpu: cpu.unwrap_or(0),
        packet_bytes: options["packet_bytes"].as_u64().unwrap_or(64),
        seconds: options["seconds"].as_f64().unwrap_or(2.0),
        steps: sender::STEPS,
    };
    sender.run(stop).map(|report| print!("\n{report}"))
}

/// The control connection between the two hosts.
struct Control<'a> {
    reader: BufReader<TcpStream>,
    stop: &'a Stop,
}

impl<'a> Control<'a> {
    fn new(stream: TcpStream, stop: &'a Stop) -> Result<Self> {
        stream.set_nodelay(true).and_then(|()| stream.set_read_timeout(Some(POLL_INTERVAL))).map_err(broken)?;
        Ok(Self { reader: BufReader::new(stream), stop })
    }

    fn send(&mut self, message: &Value) -> Result<()> {
        self.reader.get_mut().write_all(format!("{message}\n").as_bytes()).map_err(broken)
    }

    fn receive(&mut self) -> Result<Value> {
        let (deadline, mut line) = (Instant::now() + LINE_TIMEOUT, Vec::new());
        while !self.stop.requested() {
            let capacity = (LINE_BYTES_MAX - line.len()) as u64;
            match self.reader.by_ref().take(capacity).read_until(b'\n', &mut line) {
                Ok(_) if line.is_empty() => return Err(Error::failed("the other host closed the control connection")),
                Ok(_) => {
                    let invalid = |error| Error::failed(format!("the other host sent an invalid message: {error}"));
                    return serde_json::from_slice(&line).map_err(invalid);
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock && Instant::now() < deadline => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Err(broken(ErrorKind::TimedOut.into())),
                Err(error) => return Err(broken(error)),
            }
        }
        Err(Error::failed("interrupted"))
    }
}

fn broken(error: std::io::Error) -> Error {
    Error::of_io("the control connection failed", &error)
}
