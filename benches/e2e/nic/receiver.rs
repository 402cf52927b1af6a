//! The receiving side of `bench nic`. It runs and measures an engine under the sender's control.

use std::fs;
use std::io::ErrorKind;
use std::net::{Ipv4Addr, TcpListener, TcpStream};

use eventstream_support::process::{self, capture, tool};
use eventstream_support::signals::Stop;
use eventstream_support::totals::Totals;
use eventstream_support::{Error, Result};
use serde_json::{Value, json};

use super::{Control, POLL_INTERVAL, broken};
use crate::candidate::{self, Backend, Candidate};
use crate::engine::{Engine, xdp_mode};
use crate::meter::{Meter, Napi};
use crate::{Cpus, Programs, TempDirectory};

pub struct Receiver<'a> {
    programs: &'a Programs,
    iface: &'a str,
    /// Port number for both the TCP control connection and the UDP load.
    port: u16,
    /// The CPU that runs the engine's data thread and the NAPI threads.
    cpu: usize,
    mac: String,
    listener: TcpListener,
    directory: TempDirectory,
}

impl<'a> Receiver<'a> {
    /// Listens on the first IPv4 address of `iface`.
    pub fn listen(programs: &'a Programs, iface: &'a str, port: u16, cpu: Option<usize>) -> Result<Self> {
        let shown = capture(tool("ip").args(["-json", "address", "show", "dev", iface]))?;
        let link = &serde_json::from_str::<Value>(&shown).unwrap_or_default()[0];
        let mut addresses = link["addr_info"].as_array().into_iter().flatten();
        let address: Option<Ipv4Addr> = addresses.find_map(|entry| entry["local"].as_str()?.parse().ok());
        let address = address.ok_or_else(|| Error::failed(format!("--iface {iface} has no IPv4 address")))?;
        let listener = TcpListener::bind((address, port))
            .map_err(|error| Error::of_io(&format!("cannot listen on {address}:{port}"), &error))?;
        let directory = TempDirectory::create(&format!("esc-bench-nic-{iface}-{port}"))?;
        let cpu = cpu.map_or_else(|| Cpus::chosen(programs, &directory.0).map(|cpus| cpus.receiver), Ok)?;
        println!("On the other host, run: cargo xtask bench nic send --iface IFACE --dst {address} --port {port}");
        let mac = link["address"].as_str().unwrap_or_default().to_owned();
        Ok(Self { programs, iface, port, cpu, mac, listener, directory })
    }

    /// Serves one sender, and reports any failure to it.
    pub fn serve(self, stop: &Stop) -> Result<()> {
        let mut control = Control::new(self.accept(stop)?, stop)?;
        self.respond(&mut control, stop).inspect_err(|error| _ = control.send(&json!({"error": error.to_string()})))
    }

    fn accept(&self, stop: &Stop) -> Result<TcpStream> {
        self.listener.set_nonblocking(true).map_err(broken)?;
        while process::sleep(POLL_INTERVAL, stop) {
            match self.listener.accept() {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                accepted => return accepted.map(|(stream, _)| stream).map_err(broken),
            }
        }
        Err(Error::failed("interrupted"))
    }

    fn respond(&self, control: &mut Control<'_>, stop: &Stop) -> Result<()> {
        loop {
            let request = control.receive()?;
            match request.as_str() {
                Some("hello") => control.send(&json!({"mac": self.mac, "host": self.describe()}))?,
                Some("xdp") => self.run_engine(Backend::Xdp, control, stop)?,
                Some("socket") => self.run_engine(Backend::Socket, control, stop)?,
                Some("done") => {
                    println!("Done. The sender prints the results.");
                    return control.send(&json!({}));
                }
                _ => return Err(unexpected(&request)),
            }
        }
    }

    /// Starts an engine, and measures trials until the sender stops it.
    fn run_engine(&self, backend: Backend, control: &mut Control<'_>, stop: &Stop) -> Result<()> {
        let input = "format: datagram, topic: load";
        let candidate = &Candidate { input, ..Candidate::new("engine", candidate::Receiver::Engine(backend)) };
        let (program, directory) = (&self.programs.eventstream, self.directory.0.clone());
        let Self { iface, cpu, port, .. } = *self;
        let engine = Engine {
            program,
            directory,
            iface: iface.to_owned(),
            cpu,
            port,
            candidate,
            cluster: String::new(),
            other_input: None,
            is_confined: false,
        };
        let process = engine.start(stop)?;
        let napi = Napi::pin(iface, cpu)?;
        control.send(&json!({"mode": xdp_mode(&engine.status()?).unwrap_or("socket")}))?;
        let processed = || engine.status().map(|report| Totals::of(&report).processed);
        let mut trial = None;
        loop {
            let request = control.receive()?;
            match (request.as_str(), trial.take()) {
                (Some("begin"), None) => {
                    trial = Some((processed()?, Meter::start([&process], Some(&napi), stop)?));
                    control.send(&json!({}))?;
                }
                (Some("end"), Some((before, meter))) => {
                    let usage = meter.finish(stop)?;
                    let packets = processed()? - before;
                    control
                        .send(&json!({"packets": packets, "cpu": usage.seconds(), "kernel": usage.kernel_seconds}))?;
                }
                (Some("stop"), None) => break,
                _ => return Err(unexpected(&request)),
            }
        }
        drop(napi);
        process.shut_down()?;
        engine.received()?;
        control.send(&json!({}))
    }

    fn describe(&self) -> String {
        let info = capture(tool("ethtool").args(["-i", self.iface])).unwrap_or_default();
        let driver = info.lines().find_map(|line| line.strip_prefix("driver: ")).unwrap_or("unknown");
        let kernel = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
        format!("{}, driver {driver}, Linux {}, CPU {}", self.iface, kernel.trim(), self.cpu)
    }
}

fn unexpected(request: &Value) -> Error {
    Error::failed(format!("unexpected request from the sender: {request}"))
}
