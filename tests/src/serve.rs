//! The gateway's `serve` command as a child process, and an HTTP client for it.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;
use std::process::{Child, ExitStatus, Stdio};
use std::time::Duration;

use eventstream_support::process::child_command;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::TempDir;

use crate::binaries;
use crate::engine_process::Engine;

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

pub struct Gateway {
    child: Child,
    port: u16,
    /// Port for metrics and readiness, if configured.
    status_port: Option<u16>,
    _directory: TempDir,
}

#[derive(Debug)]
pub struct Answer {
    pub status: u16,
    pub body: String,
}

impl Answer {
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.body).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }
}

/// One server-sent event.
#[derive(Clone, Debug)]
pub struct Sent {
    pub id: Option<String>,
    pub data: Value,
}

/// An SSE client that reads from its socket only when the next event is requested.
pub struct Subscriber(BufReader<TcpStream>);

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
        let dir = TempDir::new().unwrap();
        let file = dir.path().join("serve.yaml");
        let text = format!(
            "engine: {{address: '{addresses}'{engine_keys}}}\nlisten: {{address: '127.0.0.1:0'{listen_keys}}}\n{config}\n"
        );
        std::fs::write(&file, text).unwrap();
        let mut command = child_command(binaries::gateway());
        let mut child = command.args(["serve", "--config"]).arg(&file).stdout(Stdio::piped()).spawn().unwrap();
        let mut ready = String::new();
        BufReader::new(child.stdout.as_mut().unwrap()).read_line(&mut ready).unwrap();
        let mut ports = ready.trim().split(',').map(|address| address.rsplit(':').next()?.parse::<u16>().ok());
        let port = ports.next().flatten().unwrap_or_else(|| panic!("not ready: {ready:?}"));
        Self { port, status_port: ports.next().flatten(), child, _directory: dir }
    }

    pub fn port(&self) -> u16 {
        self.port
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    pub fn url(&self, path: &str) -> String {
        format!("http://127.0.0.1:{}{path}", self.port)
    }

    /// Sends a GET request to the metrics and readiness port.
    pub fn status(&self, path: &str) -> Answer {
        let config = ureq::Agent::config_builder().proxy(None).http_status_as_error(false);
        let agent: ureq::Agent = config.build().into();
        let port = self.status_port.expect("status.address is configured");
        let mut response = agent.get(format!("http://127.0.0.1:{port}{path}")).call().unwrap();
        Answer { status: response.status().as_u16(), body: response.body_mut().read_to_string().unwrap() }
    }

    pub fn post(&self, path: &str, body: &str) -> Answer {
        self.post_with(path, body, &[])
    }

    pub fn post_with(&self, path: &str, body: &str, headers: &[(&str, &str)]) -> Answer {
        // Ignore any proxy configured in the environment.
        let config = ureq::Agent::config_builder().proxy(None).http_status_as_error(false);
        let agent: ureq::Agent = config.timeout_global(Some(WAIT_TIMEOUT)).build().into();
        let request =
            headers.iter().fold(agent.post(self.url(path)), |request, (name, value)| request.header(*name, *value));
        let mut response = request.send(body).unwrap();
        Answer { status: response.status().as_u16(), body: response.body_mut().read_to_string().unwrap() }
    }

    /// Sends a GET request. Returns the response head and a reader for the body.
    pub fn get(&self, path: &str, headers: &[(&str, &str)]) -> (String, BufReader<TcpStream>) {
        let mut stream = TcpStream::connect(("127.0.0.1", self.port)).unwrap();
        stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        let headers: String = headers.iter().map(|(name, value)| format!("{name}: {value}\r\n")).collect();
        // HTTP/1.0 avoids chunked encoding.
        let request = format!("GET {path} HTTP/1.0\r\n{headers}\r\n");
        // Use a single write, because the gateway may respond and close before it has read the whole request.
        stream.write_all(request.as_bytes()).unwrap();
        let mut reader = BufReader::new(stream);
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            assert!(reader.read_line(&mut head).unwrap() > 0, "cut off: {head:?}");
        }
        (head, reader)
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
        kill_process(Pid::from_child(&self.child), Signal::TERM).unwrap();
        self.child.wait().unwrap()
    }
}

impl Drop for Gateway {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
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
