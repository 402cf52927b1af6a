//! `cargo xtask demo`: runs an engine with simulated routers, hosts and applications on loopback, without privileges.

use std::collections::BTreeMap;
use std::fs;
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::path::PathBuf;
use std::process::Stdio;
use std::time::{Duration, Instant};

use eventstream_support::process::{self, Process, child_command};
use eventstream_support::scenes::Scenes;
use eventstream_support::signals::Stop;
use eventstream_support::{Error, Result, TCP_PORT, UDP_PORT};
use tempfile::TempDir;

use crate::build::{Binaries, Build, Profile};
use crate::run::engine::{Engine, Settings};
use crate::run::screen;
use crate::setup::Installer;

const CONFIG: &str = include_str!("../../configs/demo.yaml");
const INTERFACES: &str = include_str!("../../configs/demo-interfaces.csv");
/// The events are simulated, so any local account may see them, also if root runs the demo.
const USERS: &str = "users: [{name: anonymous, publish: ['#'], subscribe: ['#'], admin: [metrics, health, report]}]\n";
const ADMIN_PORT: u16 = 8080;
const FLOW_PORT: u16 = 2055;
const SYSLOG_PORT: u16 = 5514;
const STATSD_PORT: u16 = 8125;

/// A group of simulated devices: its protocol, further arguments for `blast`, and the seconds for which it alternately
/// pauses and sends.
type Simulation = (&'static str, &'static str, u64, u64);

const SIMULATIONS: [Simulation; 10] = [
    ("netflow9", "--rate 1200 --exporters 4", 0, 3_600),
    ("ipfix", "--rate 600 --exporters 2 --templates 2", 0, 3_600),
    ("sflow", "--rate 100 --exporters 2", 0, 3_600),
    ("syslog", "--rate 1500 --debug-percent 70", 0, 3_600),
    ("syslog", "--rate 1000 --debug-percent 70", 0, 3_600),
    ("statsd", "--rate 2k --series 60 --lines 4 --tags", 0, 3_600),
    // Episodes, so that the charts have something to show.
    ("netflow5", "--rate 90 --sources 1 --exporters 1", 22, 14),
    ("ipfix", "--rate 900 --sources 40 --exporters 1", 47, 25),
    ("syslog", "--rate 150 --hosts 1 --debug-percent 0", 33, 10),
    ("syslog", "--rate 250 --hosts 7 --debug-percent 0", 58, 21),
];

/// Returns the demo's port for a protocol of `blast --devices`.
pub fn default_port(protocol: &str) -> u16 {
    match protocol {
        "syslog" => SYSLOG_PORT,
        "statsd" => STATSD_PORT,
        _ => FLOW_PORT,
    }
}

pub fn run(installer: Installer) -> Result<()> {
    let binaries = Build::new(Profile::Quick).run(installer)?;
    let stop = Stop::on_signals()?;
    let Some(mut demo) = Demo::start(&binaries, &stop)? else { return Ok(()) };
    screen::print(&demo.instructions());
    demo.simulate(Duration::MAX, &stop)?;
    demo.stop()
}

/// A running demo. Dropping it stops the senders and the engine, and removes the data, in this order.
pub struct Demo {
    senders: Vec<Sender>,
    scenes: Scenes,
    started: Instant,
    engine: Engine,
    directory: TempDir,
    binaries: Binaries,
    /// The port in use for each port of the configuration.
    ports: BTreeMap<u16, u16>,
}

/// The state of one of the [`SIMULATIONS`].
enum Sender {
    PausedSince(Instant),
    Sending(Process),
}

impl Demo {
    /// Starts the engine. Returns `None` if a stop is requested first.
    pub fn start(binaries: &Binaries, stop: &Stop) -> Result<Option<Self>> {
        let directory = tempfile::Builder::new().prefix("eventstream-demo-").tempdir();
        let directory = directory.map_err(|error| Error::of_io("cannot create a temporary directory", &error))?;
        let ports = free_ports().map_err(|error| Error::of_io("cannot find a free port", &error))?;
        let own = format!(
            "\nstorage: {{directory: '{path}/data', segment_bytes: 16777216, retention_bytes: 536870912}}\n\
             control: {{socket: '{path}/control.sock'}}\naccess: {{users_file: '{path}/users.yaml'}}\n",
            path = directory.path().display()
        );
        let config = directory.path().join("engine.yaml");
        fs::write(&config, with_ports(&ports) + &own)
            .and_then(|()| fs::write(config.with_file_name("demo-interfaces.csv"), INTERFACES))
            .and_then(|()| fs::write(config.with_file_name("users.yaml"), USERS))
            .map_err(|error| Error::of_io(&config.to_string_lossy(), &error))?;
        let mut engine = Engine::start(Settings {
            is_flooded: false,
            binary: binaries.eventstream.clone(),
            config,
            config_is_default: false,
            iface: None,
            cpus: None,
            report: directory.path().join("report.json"),
            is_verbose: false,
        })?;
        let is_ready = engine.wait_until_ready(stop)?.is_some();
        let senders = SIMULATIONS.iter().map(|_| Sender::PausedSince(Instant::now())).collect();
        let scenes = Scenes::new(ports[&FLOW_PORT], ports[&SYSLOG_PORT]);
        let (scenes, started) = (scenes.map_err(|error| Error::of_io("cannot open a socket", &error))?, Instant::now());
        Ok(is_ready.then(|| Self { senders, scenes, started, engine, directory, binaries: binaries.clone(), ports }))
    }

    pub fn config_file(&self) -> PathBuf {
        self.directory.path().join("engine.yaml")
    }

    pub fn page(&self) -> String {
        format!("http://127.0.0.1:{}/", self.ports[&ADMIN_PORT])
    }

    fn instructions(&self) -> String {
        let (program, config) = (&self.binaries.eventstream, self.config_file());
        let relative = std::env::current_dir().ok().and_then(|here| program.strip_prefix(here).ok());
        let (program, config) = (relative.unwrap_or(program).display(), config.display());
        let tail = format!("{program} tail --address 127.0.0.1:{}", self.ports[&TCP_PORT]);
        format!(
            "\nSimulated routers, hosts and applications are sending to the engine. Open its page:\n\n    {}\n\n\
             In the first three minutes, a host fails, traffic spikes and a router goes silent. Can you find them?\n\
             Or try these commands in another terminal:\n\n    {program} top --config {config}\n    \
             {tail} summaries/talkers\n    {tail} 'syslog/#'\n    {program} senders --config {config}\n\n\
             To change a filter or summary, edit that file and run `{program} reload --config {config}`.\n\
             Press Ctrl-C to stop the demo and delete its data.\n",
            self.page()
        )
    }

    /// Runs the simulated devices for `duration`, or until a stop is requested.
    pub fn simulate(&mut self, duration: Duration, stop: &Stop) -> Result<()> {
        let started = Instant::now();
        while process::sleep(Duration::from_millis(100), stop) && started.elapsed() < duration {
            if let Some(status) = self.engine.exited() {
                return Err(Error::failed(format!("the engine exited: {status}")));
            }
            (0..SIMULATIONS.len()).try_for_each(|index| self.advance(index))?;
            // The socket reports an error if the engine has exited, which the next round detects.
            let _ = self.scenes.advance(self.started.elapsed());
        }
        Ok(())
    }

    /// Starts a sender whose pause is over, or starts the pause of a sender that has exited.
    fn advance(&mut self, index: usize) -> Result<()> {
        let (protocol, arguments, pause_s, send_s) = SIMULATIONS[index];
        self.senders[index] = match &mut self.senders[index] {
            Sender::PausedSince(since) if since.elapsed().as_secs() < pause_s => return Ok(()),
            Sender::PausedSince(_) => {
                let (port, number) = (self.ports[&default_port(protocol)], index + 11);
                // An episode uses the address of a steady sender, or its end would be reported as silence.
                let steady = SIMULATIONS.iter().position(|other| default_port(other.0) == default_port(protocol));
                let host = steady.filter(|_| pause_s > 0).unwrap_or(index) + 11;
                let arguments = format!(
                    "udp --devices {protocol} {arguments} --seconds {send_s} --tick 10 --producer {number} --quiet \
                     --src 127.0.0.{host} --dst 127.0.0.1 --port {port}"
                );
                let mut blast = child_command(&self.binaries.blast);
                Sender::Sending(Process::spawn(blast.args(arguments.split(' ')).stdout(Stdio::null()))?)
            }
            Sender::Sending(child) => match child.exited() {
                None => return Ok(()),
                Some(status) if status.success() => Sender::PausedSince(Instant::now()),
                Some(status) => return Err(Error::failed(format!("a simulated {protocol} sender failed: {status}"))),
            },
        };
        Ok(())
    }

    pub fn stop(self) -> Result<()> {
        drop(self.senders);
        let status = self.engine.stop();
        if status.success() { Ok(()) } else { Err(Error::failed(format!("the engine exited: {status}"))) }
    }
}

/// Maps each port of the configuration to itself if it is free, and otherwise to another free port.
fn free_ports() -> std::io::Result<BTreeMap<u16, u16>> {
    // The sockets stay open until all ports are chosen, so that no port is chosen twice.
    let (mut ports, mut listeners, mut sockets) = (BTreeMap::new(), Vec::new(), Vec::new());
    let address = |port: u16| (Ipv4Addr::LOCALHOST, port);
    for port in [ADMIN_PORT, TCP_PORT] {
        let listener = TcpListener::bind(address(port)).or_else(|_| TcpListener::bind(address(0)))?;
        ports.insert(port, listener.local_addr()?.port());
        listeners.push(listener);
    }
    for port in [UDP_PORT, FLOW_PORT, SYSLOG_PORT, STATSD_PORT] {
        let socket = UdpSocket::bind(address(port)).or_else(|_| UdpSocket::bind(address(0)))?;
        ports.insert(port, socket.local_addr()?.port());
        sockets.push(socket);
    }
    Ok(ports)
}

fn with_ports(ports: &BTreeMap<u16, u16>) -> String {
    let line = |port| format!("port: {port}\n");
    ports.iter().fold(CONFIG.to_owned(), |text, (default, port)| text.replace(&line(default), &line(port)))
}

#[cfg(test)]
mod tests {
    use eventstream_support::{PROGRAMS_VARIABLE, skipped};

    use super::*;

    #[test]
    fn the_demo_avoids_ports_in_use_decodes_all_traffic_and_cleans_up() {
        let Some(programs) = std::env::var_os(PROGRAMS_VARIABLE).map(PathBuf::from) else {
            return skipped("the_demo_avoids_ports_in_use_decodes_all_traffic_and_cleans_up", "needs built binaries");
        };
        let binaries = Binaries::in_directory(&programs);
        // If binding fails, the port is already in use.
        let _in_use = (TcpListener::bind(("127.0.0.1", ADMIN_PORT)), UdpSocket::bind(("127.0.0.1", FLOW_PORT)));
        let (stop, deadline) = (Stop::default(), Instant::now() + Duration::from_secs(30));
        let mut demo = Demo::start(&binaries, &stop).unwrap().unwrap();
        assert_ne!(demo.ports[&FLOW_PORT], FLOW_PORT);
        loop {
            demo.simulate(Duration::from_millis(250), &stop).unwrap();
            let status = demo.engine.status().unwrap();
            let inputs = status["ledger"]["inputs"].as_array().unwrap();
            let records = || inputs.iter().map(|input| &input["records"]);
            assert!(records().all(|records| records["undecodable"] == serde_json::json!({})), "{inputs:?}");
            if records().filter(|records| records["decoded"] != 0).count() == 3 {
                break;
            }
            assert!(Instant::now() < deadline, "{inputs:?}");
        }
        let config = demo.config_file();
        demo.stop().unwrap();
        assert!(!config.parent().unwrap().exists());
    }
}
