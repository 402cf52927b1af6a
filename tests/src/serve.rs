//! The gateway's `serve` command as a child process, and an HTTP client for it.

use std::io::BufRead as _;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use eventstream_support::process::{Process, child_command};
use rustix::process::Signal;
use serde_json::Value;
use tempfile::TempDir;

use crate::binaries;
use crate::engine_process::Engine;
use crate::http::{self, Answer, Body};

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

pub struct Gateway {
    process: Process,
    port: u16,
    /// Port for metrics and readiness, if configured.
    status_port: Option<u16>,
    _directory: TempDir,
}

/// One server-sent event.
#[derive(Clone, Debug)]
pub struct Sent {
    pub id: Option<String>,
    pub data: Value,
}

/// An SSE client that reads from its socket only when the next event is requested.
pub struct Subscriber(Body);

impl Gateway {
    /// Starts a gateway with the extra sections in `config`.
    pub fn start(engine: &Engine, config: &str) -> Self {
        Self::start_with(engine, "", "", config)
    }

    /// Like [`start`](Self::start), with extra keys for the `engine` and `listen` sections.
    pub fn start_with(engine: &Engine, engine_keys: &str, listen_keys: &str, config: &str) -> Self {
        Self::start_at(&format!("127.0.0.1:{}", engine.tcp_port()), engine_keys, listen_keys, config)
    }

    /// Like [`start_with`](Self::start_with), but connects to the given engine addresses.
    pub fn start_at(addresses: &str, engine_keys: &str, listen_keys: &str, config: &str) -> Self {
        Self::launch(&format!(
            "engine: {{address: '{addresses}'{engine_keys}}}\nlisten: {{address: '127.0.0.1:0'{listen_keys}}}\n{config}\n"
        ))
    }

    /// Starts a gateway on a free port of the IPv4 address `ip`.
    pub fn listening_on(engine: &Engine, ip: &str) -> Self {
        Self::launch(&format!(
            "engine: {{address: '127.0.0.1:{}'}}\nlisten: {{address: '{ip}:0'}}\n",
            engine.tcp_port()
        ))
    }

    fn launch(text: &str) -> Self {
        let dir = TempDir::new().unwrap();
        let file = dir.path().join("serve.yaml");
        std::fs::write(&file, text).unwrap();
        let mut command = child_command(binaries::gateway());
        command.args(["serve", "--config"]).arg(&file).stdout(Stdio::piped()).stderr(Stdio::piped());
        let print_and_keep = |line: &str| {
            eprintln!("{line}");
            true
        };
        let mut process = Process::spawn_with(&mut command, |_| true, print_and_keep).unwrap();
        let ready = process.ready(WAIT_TIMEOUT).unwrap();
        let mut ports = ready.trim().split(',').map(|address| address.rsplit(':').next()?.parse::<u16>().ok());
        let port = ports.next().flatten().unwrap_or_else(|| panic!("not ready: {ready:?}"));
        Self { port, status_port: ports.next().flatten(), process, _directory: dir }
    }

    pub fn port(&self) -> u16 {
        self.port
    }

    pub fn pid(&self) -> u32 {
        self.process.id()
    }

    pub fn resident_bytes(&self) -> u64 {
        self.process.resident_bytes()
    }

    pub fn url(&self, path: &str) -> String {
        http::url(self.port, path)
    }

    /// Sends a GET request to the metrics and readiness port.
    pub fn status(&self, path: &str) -> Answer {
        http::get(self.status_port.expect("status.address is configured"), path).unwrap()
    }

    pub fn post(&self, path: &str, body: &str) -> Answer {
        self.post_with(path, body, &[])
    }

    pub fn post_with(&self, path: &str, body: &str, headers: &[(&str, &str)]) -> Answer {
        http::request(http::config(), "POST", &self.url(path), headers, body).unwrap()
    }

    /// Sends a GET request. Returns the response head and a reader for the body.
    pub fn get(&self, path: &str, headers: &[(&str, &str)]) -> (String, Body) {
        let (head, body) = http::stream(self.port, path, headers).unwrap().into_parts();
        let headers = head.headers.iter().map(|(name, value)| format!("{name}: {}", value.to_str().unwrap()));
        (format!("{:?} {}\r\n{}", head.version, head.status, Vec::from_iter(headers).join("\r\n")), body)
    }

    /// Subscribes, and waits until the engine has accepted the subscription.
    pub fn subscribe(&self, path: &str, headers: &[(&str, &str)]) -> Subscriber {
        let (head, mut reader) = self.get(path, headers);
        assert!(head.contains(" 200 ") && head.contains("text/event-stream"), "{head}");
        let mut greeting = String::new();
        reader.read_line(&mut greeting).unwrap();
        assert_eq!(greeting, ": subscribed\n");
        Subscriber(reader)
    }

    /// Sends SIGTERM and waits for the gateway to exit.
    pub fn stop(mut self) -> ExitStatus {
        self.process.signal(Signal::TERM);
        let status = self.process.wait();
        self.process.wait_for_output();
        let log = self.process.stderr.text();
        assert!(!log.contains("still in flight at shutdown"), "the gateway waited until its deadline: {log}");
        status
    }
}

impl Iterator for Subscriber {
    type Item = Sent;

    /// Returns the next event, or `None` once the gateway has closed the subscription.
    fn next(&mut self) -> Option<Sent> {
        let mut id = None;
        loop {
            let mut line = String::new();
            if self.0.read_line(&mut line).unwrap() == 0 {
                return None;
            }
            if let Some(text) = line.strip_prefix("id: ") {
                id = Some(text.trim_end().to_owned());
            } else if let Some(text) = line.strip_prefix("data: ") {
                return Some(Sent { id, data: serde_json::from_str(text).unwrap() });
            }
        }
    }
}
