//! The sending side of `bench nic`. It runs `blast pktgen`, and searches for the highest rate without loss.

use std::fmt;
use std::net::{SocketAddrV4, TcpStream};
use std::path::Path;
use std::time::Duration;

use eventstream_support::process::{self, capture, child_command};
use eventstream_support::signals::Stop;
use eventstream_support::{Error, Result};
use serde_json::{Value, json};

use super::{Control, broken};

/// Number of bisection steps. This is enough to find the highest lossless rate to within 0.4% of the sender's maximum
/// rate.
pub const STEPS: u32 = 8;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Size of the Ethernet, IPv4 and UDP headers and the frame check sequence.
const OVERHEAD_BYTES: u64 = 14 + 20 + 8 + 4;
/// Maximum number of half-second waits for the link to come up. Many drivers reset the link when an XDP program is
/// attached or detached.
const LINK_ATTEMPTS: u32 = 60;

pub struct Sender<'a> {
    pub blast: &'a Path,
    pub iface: &'a str,
    pub destination: SocketAddrV4,
    /// MAC address of the next hop, if the receiver is not directly connected.
    pub dst_mac: Option<&'a str>,
    pub owns_network: bool,
    pub cpu: usize,
    /// Size of each Ethernet frame, including its check sequence.
    pub packet_bytes: u64,
    /// Duration of each trial.
    pub seconds: f64,
    pub steps: u32,
}

/// The outcome of sending at one rate.
#[derive(Clone, Copy, Debug, Default)]
pub struct Trial {
    sent: u64,
    seconds: f64,
    pub received: u64,
    /// The receiver's CPU time, including `kernel_seconds`.
    pub cpu_seconds: f64,
    pub kernel_seconds: f64,
}

/// The results for AF_XDP or for the socket.
#[derive(Debug)]
pub struct PathResult {
    pub mode: String,
    pub flood: Trial,
    lossless: Option<Trial>,
}

#[derive(Debug)]
pub struct Report {
    description: String,
    pub paths: Vec<PathResult>,
}

/// The source address and the destination MAC address of the packets.
struct Route(String, String);

impl Sender<'_> {
    pub fn run(&self, stop: &Stop) -> Result<Report> {
        // Send nothing yet. This checks the destination and the interface, and loads the pktgen module.
        self.blast(&Route(self.destination.ip().to_string(), "02:00:00:00:00:00".into()), &["--count", "0"])?;
        let generator = if Path::new("/proc/net/pktgen").exists() {
            "the kernel's pktgen"
        } else {
            "`blast` through AF_XDP, because this kernel has no pktgen. It may be slower than pktgen"
        };
        println!("Sending with {generator}.");
        let stream = TcpStream::connect_timeout(&self.destination.into(), CONNECT_TIMEOUT).map_err(|error| {
            Error::failed(format!(
                "cannot connect to {}: {error}; run `bench nic receive` there first",
                self.destination
            ))
        })?;
        let source = stream.local_addr().map_err(broken)?.ip().to_string();
        let control = &mut Control::new(stream, stop)?;
        let hello = request(control, "hello")?;
        let route = Route(source, self.dst_mac.map_or_else(|| text(&hello["mac"]), str::to_owned));
        let paths = ["xdp", "socket"].into_iter().map(|path| self.measure(path, &route, control));
        let paths = paths.collect::<Result<_>>()?;
        request(control, "done")?;
        let description = format!(
            "Receiver: {}.\nSender: {generator}.\nLoad: one flow of {}-byte packets, {} s per trial.",
            text(&hello["host"]),
            self.packet_bytes,
            self.seconds
        );
        Ok(Report { description, paths })
    }

    fn measure(&self, path: &str, route: &Route, control: &mut Control<'_>) -> Result<PathResult> {
        let mode = text(&request(control, path)?["mode"]);
        self.wait_for_link(route, control)?;
        let mut trial = |rate: Option<f64>| {
            let rate = rate.map_or_else(|| "max".to_owned(), |rate| format!("{:.0}", rate.max(1.0)));
            let trial = self.trial(route, &["--rate", &rate, "--seconds", &self.seconds.to_string()], control)?;
            println!("{mode}: {rate} packets/s: {} of {} received", trial.received, trial.sent);
            Ok(trial)
        };
        let flood = trial(None)?;
        let lossless = search(flood, self.steps, |rate| trial(Some(rate)))?;
        request(control, "stop")?;
        Ok(PathResult { mode, flood, lossless })
    }

    /// Sends a few packets at a time until the engine receives some.
    fn wait_for_link(&self, route: &Route, control: &mut Control<'_>) -> Result<()> {
        for _ in 0..LINK_ATTEMPTS {
            if self.trial(route, &["--count", "32", "--seconds", "1"], control)?.received > 0 {
                return Ok(());
            }
            process::sleep(Duration::from_millis(500), control.stop);
        }
        Err(Error::failed(format!(
            "no UDP packet reaches {}; check --iface and the receiver's firewall, and pass --dst-mac if a router is \
             between the hosts",
            self.destination
        )))
    }

    fn trial(&self, route: &Route, arguments: &[&str], control: &mut Control<'_>) -> Result<Trial> {
        request(control, "begin")?;
        let sent = self.blast(route, arguments)?;
        let received = request(control, "end")?;
        let number = |value: &Value| {
            value.as_f64().ok_or_else(|| Error::failed(format!("a count is missing from {sent} or {received}")))
        };
        Ok(Trial {
            sent: number(&sent["sent_datagrams"])? as u64,
            seconds: number(&sent["seconds"])?,
            received: number(&received["packets"])? as u64,
            cpu_seconds: number(&received["cpu"])?,
            kernel_seconds: number(&received["kernel"])?,
        })
    }

    /// Runs the generator and returns its report.
    fn blast(&self, Route(source, mac): &Route, arguments: &[&str]) -> Result<Value> {
        let mut command = child_command(self.blast);
        command.args(["pktgen", "--json", "--quiet", "--iface", self.iface, "--src", source, "--dst-mac", mac]);
        command.args(["--dst", &self.destination.ip().to_string(), "--port", &self.destination.port().to_string()]);
        command.args([
            "--frame-bytes",
            &(self.packet_bytes - OVERHEAD_BYTES).to_string(),
            "--cpu",
            &self.cpu.to_string(),
        ]);
        command.args(self.owns_network.then_some("--i-own-this-network")).args(arguments);
        Ok(serde_json::from_str(&capture(&mut command)?).unwrap_or_default())
    }
}

fn request(control: &mut Control<'_>, name: &str) -> Result<Value> {
    control.send(&json!(name))?;
    let response = control.receive()?;
    match response.get("error") {
        Some(error) => Err(Error::failed(format!("the receiver failed: {}", text(error)))),
        None => Ok(response),
    }
}

/// Returns a string received from the other host, with control characters removed.
fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().replace(char::is_control, " ")
}

/// Searches for the highest lossless rate by bisection, as in RFC 2544. The rate of the `flood` trial is the upper
/// bound. Returns the fastest trial without packet loss, if any.
fn search(flood: Trial, steps: u32, mut trial: impl FnMut(f64) -> Result<Trial>) -> Result<Option<Trial>> {
    if flood.is_lossless() {
        return Ok(Some(flood));
    }
    let (mut low, mut high, mut best) = (0.0, flood.sent as f64 / flood.seconds, None);
    for _ in 0..steps {
        let rate = f64::midpoint(low, high);
        match trial(rate)? {
            outcome if outcome.is_lossless() => (low, best) = (rate, Some(outcome)),
            _ => high = rate,
        }
    }
    Ok(best)
}

impl Trial {
    fn is_lossless(&self) -> bool {
        self.sent > 0 && self.received == self.sent
    }
}

impl fmt::Display for Trial {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [sent, received] = [self.sent, self.received].map(|count| count as f64 / self.seconds);
        let [cpu, kernel] = [self.cpu_seconds, self.kernel_seconds].map(|seconds| 1e9 * seconds / self.received as f64);
        write!(out, "{sent:>12.0} {received:>12.0} {cpu:>14.0} {kernel:>16.0}")
    }
}

impl fmt::Display for Report {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(out, "{}\n", self.description)?;
        writeln!(
            out,
            "{:<29} {:>12} {:>12} {:>14} {:>16}",
            "path", "sent/s", "received/s", "CPU ns/packet", "of which kernel"
        )?;
        for PathResult { mode, flood, lossless } in &self.paths {
            match lossless {
                Some(trial) if flood.is_lossless() => {
                    writeln!(out, "{mode:<20} lossless {trial}  (limited by the sender)")?
                }
                Some(trial) => writeln!(out, "{mode:<20} lossless {trial}")?,
                None => writeln!(out, "{mode:<20} lossless   every trial lost packets")?,
            }
            writeln!(out, "{mode:<20} flood    {flood}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_search_finds_the_receivers_capacity() {
        let found = |capacity: u64| {
            let at = |sent: u64| Trial { sent, seconds: 1.0, received: sent.min(capacity), ..Trial::default() };
            search(at(1_024), STEPS, |rate| Ok(at(rate as u64))).unwrap().map(|trial| trial.received)
        };
        assert_eq!([2_000, 701, 3].map(found), [Some(1_024), Some(700), None]);
    }
}
