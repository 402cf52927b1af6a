//! The engine as a child process. Each has its own configuration, control socket and directory, so that tests can run
//! in parallel. Dropping it kills the process and deletes the directory.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use eventstream_support::process::{self, Process};
use eventstream_support::wait;
use rustix::process::Pid;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::client::WAIT_TIMEOUT;

/// The `xdp` section of a test that has none. The default UMEMs are eight times as large, which slows down every start,
/// and exceeds the huge pages of the emulated machine.
const SMALL_UMEMS: &str = "\nxdp: {frames: 4096, rx_ring: 4096}\n";

/// Adds `EVENTSTREAM_TEST_SHARDS` shards and as many sockets to a configuration that does not choose its own threads.
fn sharded(yaml: &str) -> String {
    let count = crate::chosen("EVENTSTREAM_TEST_SHARDS", 0);
    if count == 0 || ["layout:", "dispatchers:", "workers:"].iter().any(|key| yaml.contains(key)) {
        return yaml.to_owned();
    }
    let with_sockets = match yaml {
        _ if yaml.contains("sockets:") => yaml.to_owned(),
        _ if yaml.contains("udp:") => yaml.replace("udp: {", &format!("udp: {{sockets: {count}, ")),
        _ => format!("udp: {{sockets: {count}}}\n{yaml}"),
    };
    format!("layout: {{shards: {count}}}\n{with_sockets}")
}

/// Keeps `listen.udp_port` open to the far end of an interface, which `--iface` does only without inputs.
fn opened(yaml: &str) -> String {
    match yaml {
        _ if !yaml.contains("inputs:") || yaml.contains("udp: {allow") => yaml.to_owned(),
        _ if yaml.contains("udp: {") => yaml.replace("udp: {", "udp: {allow: all, "),
        _ => format!("udp: {{allow: all}}\n{yaml}"),
    }
}

/// Settings for starting an engine.
#[derive(Clone)]
pub struct Setup {
    binary: PathBuf,
    wrapper: Vec<String>,
    arguments: Vec<String>,
    socket: Option<PathBuf>,
    environment: Vec<(String, String)>,
    interface: Option<String>,
    udp_port: Option<u16>,
    tcp_port: u16,
    http_port: u16,
    listen: String,
    admin: String,
    control: String,
    config: String,
    files: Option<PathBuf>,
    is_quiet: bool,
    has_http: bool,
}

/// A running engine.
pub struct Engine {
    process: Process,
    binary: PathBuf,
    dir: TempDir,
    socket: PathBuf,
    ready: String,
    /// Adds the settings that the test's network needs to a configuration.
    adapt: fn(&str) -> String,
}

/// The result of an engine process that has exited.
pub struct Exited {
    pub status: ExitStatus,
    pub report: Value,
    /// Lines that the engine wrote to stderr.
    pub log: Vec<String>,
}

impl Default for Setup {
    fn default() -> Self {
        Self {
            binary: crate::binaries::engine().to_path_buf(),
            wrapper: Vec::new(),
            arguments: Vec::new(),
            socket: None,
            environment: Vec::new(),
            interface: None,
            udp_port: Some(0),
            tcp_port: 0,
            http_port: 0,
            listen: String::new(),
            admin: String::new(),
            control: String::new(),
            config: String::new(),
            files: None,
            is_quiet: true,
            // `cargo xtask bench` sets this variable. Benchmarks keep the default, which is to serve HTTP.
            has_http: std::env::var_os("EVENTSTREAM_BENCH_EFFORT").is_some(),
        }
    }
}

impl Setup {
    /// Receives on `interface` with AF_XDP. The port is chosen here because the engine steers it before binding it.
    ///
    /// The UMEMs are small unless the configuration has an `xdp` section. For the defaults, add `xdp: {}`.
    pub fn interface(mut self, interface: &str) -> Self {
        let socket = std::net::UdpSocket::bind("[::]:0").expect("a free port");
        self.udp_port = Some(socket.local_addr().expect("bound").port());
        self.interface = Some(interface.to_owned());
        self
    }

    /// Uses the same TCP port for every start, so that clients can reconnect.
    pub fn same_tcp_port(self) -> Self {
        self.tcp_port(crate::ports::reserved())
    }

    /// Uses a specific UDP port, such as that of another engine.
    pub fn udp_port(mut self, port: u16) -> Self {
        self.udp_port = Some(port);
        self
    }

    /// Leaves `listen.udp_port` at its default, which only a private network namespace is sure to have free, and
    /// `udp.allow` too.
    pub fn default_udp_port(mut self) -> Self {
        self.udp_port = None;
        self
    }

    /// Uses a specific TCP port.
    pub fn tcp_port(mut self, port: u16) -> Self {
        self.tcp_port = port;
        self
    }

    /// Adds keys to the `listen` section.
    pub fn listen(mut self, keys: &str) -> Self {
        self.listen = format!(", {keys}");
        self
    }

    /// Adds keys to the `admin` section.
    pub fn admin(mut self, keys: &str) -> Self {
        self.admin = format!(", {keys}");
        self
    }

    /// Adds keys to the `control` section.
    pub fn control(mut self, keys: &str) -> Self {
        self.control = format!(", {keys}");
        self
    }

    /// Appends complete configuration sections. They must not be sections that the harness writes itself.
    pub fn config(mut self, yaml: &str) -> Self {
        self.config.push_str(yaml);
        self
    }

    /// Links the files of `directory` beside the configuration, so that its relative paths find them.
    pub fn beside(mut self, directory: &Path) -> Self {
        self.files = Some(directory.to_owned());
        self
    }

    /// Runs a different engine binary from the one built in this workspace.
    pub fn binary(mut self, path: &Path) -> Self {
        self.binary = path.to_owned();
        self
    }

    pub fn environment(mut self, key: &str, value: &str) -> Self {
        self.environment.push((key.into(), value.into()));
        self
    }

    /// Runs the engine through a wrapper command, such as `setpriv --no-new-privs`.
    pub fn wrapped_by(mut self, command: &[impl ToString]) -> Self {
        self.wrapper = command.iter().map(ToString::to_string).collect();
        self
    }

    /// Adds arguments to `eventstream run`.
    pub fn arguments(mut self, arguments: &[&str]) -> Self {
        self.arguments.extend(arguments.iter().map(ToString::to_string));
        self
    }

    /// Uses the same control socket for every start, and takes over from any engine that is running on it.
    pub fn taking_over(mut self, socket: &Path) -> Self {
        self.socket = Some(socket.to_owned());
        self.arguments(&["--take-over"])
    }

    /// Enables the status line, which is printed every second.
    pub fn with_status_line(mut self) -> Self {
        self.is_quiet = false;
        self
    }

    /// Enables the HTTP admin interface.
    pub fn with_http(mut self) -> Self {
        self.has_http = true;
        self
    }

    /// Enables the HTTP admin interface on a specific port, so that a browser can reconnect.
    pub fn http_port(mut self, port: u16) -> Self {
        self.http_port = port;
        self.with_http()
    }

    /// Starts the engine and waits until it is listening. The calling thread must outlive the engine.
    pub fn start(&self) -> Engine {
        self.launch().ready()
    }

    /// Starts the engine without waiting, so that a test can kill it during startup.
    pub fn launch(&self) -> Engine {
        let dir = TempDir::new().expect("a temporary directory");
        let socket = self.socket.clone().unwrap_or_else(|| dir.path().join("control.sock"));
        let config = format!(
            "admin: {{enabled: {}, port: {}{}}}\ncontrol: {{socket: {}{}}}\n",
            self.has_http,
            self.http_port,
            self.admin,
            socket.display(),
            self.control
        );
        let udp_port = self.udp_port.map_or("auto".to_owned(), |port| port.to_string());
        let listen = format!("listen: {{udp_port: {udp_port}, tcp_port: {}{}}}\n", self.tcp_port, self.listen);
        let xdp = if self.interface.is_some() && !self.config.contains("xdp:") { SMALL_UMEMS } else { "" };
        let adapt = if self.interface.is_some() && self.udp_port.is_some() { opened } else { str::to_owned };
        let config = config + &listen + &sharded(&adapt(&self.config)) + xdp;
        fs::write(dir.path().join("config.yaml"), config).expect("the directory is writable");
        for file in self.files.iter().flat_map(|files| fs::read_dir(files).expect("a directory")).flatten() {
            std::os::unix::fs::symlink(file.path(), dir.path().join(file.file_name())).expect("a new name");
        }
        let (program, arguments) = match self.wrapper.split_first() {
            None => (self.binary.as_os_str(), &[][..]),
            Some((wrapper, arguments)) => (wrapper.as_ref(), arguments),
        };
        let mut command = process::child_command(program);
        command.args(arguments);
        if !self.wrapper.is_empty() {
            command.arg(&self.binary);
        }
        command.args(["run", "--config"]).arg(dir.path().join("config.yaml")).args(self.is_quiet.then_some("--quiet"));
        command.args(["--verbose", "--report"]).arg(dir.path().join("report.json")).args(&self.arguments);
        if let Some(interface) = &self.interface {
            command.args(["--iface", interface]);
        }
        // Times without an offset are local, and the tests' expectations must not depend on the host.
        command.env("TZ", "UTC").envs(self.environment.iter().map(|(key, value)| (key, value)));
        let process = Process::spawn(command.stdout(Stdio::piped()).stderr(Stdio::piped())).unwrap();
        Engine { process, binary: self.binary.clone(), dir, socket, ready: String::new(), adapt }
    }
}

impl Engine {
    /// Waits until a launched engine is listening.
    pub fn ready(mut self) -> Self {
        // Startup can be very slow in an emulated machine that is being flooded on a busy host.
        self.ready = self.process.ready(4 * WAIT_TIMEOUT).unwrap_or_else(|error| panic!("{error}"));
        self
    }

    /// Returns the port after `key=` in the `READY` line.
    fn port(&self, key: &str) -> u16 {
        process::port_of(&self.ready, key).unwrap_or_else(|| panic!("no {key} port in {:?}", self.ready))
    }

    pub fn udp_port(&self) -> u16 {
        self.port("udp")
    }

    pub fn tcp_port(&self) -> u16 {
        self.port("tcp")
    }

    /// Returns the port of the admin interface, which must be enabled.
    pub fn http_port(&self) -> u16 {
        self.port("admin")
    }

    pub fn pid(&self) -> Pid {
        self.process.pid()
    }

    /// Returns the current report.
    pub fn status(&self) -> Value {
        self.request("status")
    }

    /// Returns the result of a command on the control socket. Tests poll with this, because starting the CLI takes several
    /// times as much CPU time.
    pub fn request(&self, command: &str) -> Value {
        let exchange = || -> std::io::Result<Value> {
            let mut stream = UnixStream::connect(&self.socket)?;
            stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
            stream.write_all(format!("{}\n", json!({"command": command})).as_bytes())?;
            let mut line = String::new();
            BufReader::new(stream).read_line(&mut line)?;
            Ok(serde_json::from_str(&line)?)
        };
        let mut reply = exchange().unwrap_or_else(|error| panic!("{command} on {}: {error}", self.socket.display()));
        assert!(reply["error"].is_null(), "{command}: {reply}");
        reply["ok"].take()
    }

    pub fn set_state(&self, state: &str) {
        self.ask(&["state", "set", state]);
    }

    /// Runs a CLI command against this engine and returns its stdout.
    pub fn ask(&self, arguments: &[&str]) -> String {
        process::capture(&mut self.command(arguments)).unwrap_or_else(|error| panic!("{error}"))
    }

    /// Replaces the test-supplied configuration in preparation for a reload.
    pub fn rewrite_config(&self, yaml: &str) {
        let path = self.config_file();
        let text = fs::read_to_string(&path).expect("the configuration is readable");
        // Keep the first three lines, which the harness wrote.
        let own: String = text.split_inclusive('\n').take(3).collect();
        let xdp = if text.ends_with(SMALL_UMEMS) && !yaml.contains("xdp:") { SMALL_UMEMS } else { "" };
        fs::write(path, own + &sharded(&(self.adapt)(yaml)) + xdp).expect("the directory is writable");
    }

    /// Returns a CLI command for this engine without running it.
    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(&self.binary);
        command.args(arguments).arg("--config").arg(self.config_file());
        command
    }

    pub fn config_file(&self) -> PathBuf {
        self.dir.path().join("config.yaml")
    }

    pub fn socket(&self) -> PathBuf {
        self.socket.clone()
    }

    /// Polls the report until `done` returns true, and returns that report.
    pub fn wait_until(&self, what: &str, done: impl Fn(&Value) -> bool) -> Value {
        let found = wait::poll(WAIT_TIMEOUT, 50, || {
            let status = self.status();
            if done(&status) { Ok(status) } else { Err(status) }
        });
        found
            .unwrap_or_else(|status| panic!("timed out waiting for: {what}; {:#}\n{:#?}", status["ledger"], self.log()))
    }

    /// Returns the mode of each NIC queue and the reason for it.
    pub fn modes(&self) -> Vec<(String, String)> {
        let status = self.status();
        let queues = status["queues"].as_array().expect("a list of queues");
        let text = |queue: &Value, key| queue[key].as_str().expect("text").to_owned();
        queues.iter().map(|queue| (text(queue, "mode"), text(queue, "reason"))).collect()
    }

    /// Waits for `text` to appear on stderr, and returns the time at which it appeared.
    pub fn wait_for_log(&self, text: &str, within: Duration) -> Option<Instant> {
        self.process.stderr.find(text, 0, within).map(|line| line.arrival)
    }

    /// Returns the lines of standard output so far.
    pub fn printed(&self) -> Vec<String> {
        self.process.stdout.lines()
    }

    /// Returns the lines of stderr so far.
    pub fn log(&self) -> Vec<String> {
        self.process.stderr.lines()
    }

    /// Returns the resident set size, in bytes.
    pub fn resident_bytes(&self) -> u64 {
        self.process.resident_bytes()
    }

    /// Returns the total CPU time of the engine's live threads.
    pub fn cpu_time(&self) -> Duration {
        self.process.cpu_time()
    }

    /// Sends SIGTERM and waits for the engine to exit. Returns its status, report and log.
    pub fn drain(mut self) -> Exited {
        self.process.terminate(WAIT_TIMEOUT);
        self.exited()
    }

    /// Waits for the engine to exit by itself, as it does after a takeover.
    pub fn exited(mut self) -> Exited {
        let status = self.wait();
        let path = self.dir.path().join("report.json");
        let text = fs::read_to_string(path).unwrap_or_else(|error| panic!("{status}, {error}: {:?}", self.log()));
        let report = serde_json::from_str(&text).expect("the report is JSON");
        Exited { status, report, log: self.log() }
    }

    /// Waits for an engine that fails to start. Returns its exit status and last log line.
    pub fn refused(mut self) -> (ExitStatus, String) {
        let status = self.wait();
        (status, self.log().pop().unwrap_or_default())
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub fn kill(mut self) {
        self.process.kill();
    }

    fn wait(&mut self) -> ExitStatus {
        let status = self.process.wait_within(WAIT_TIMEOUT);
        let status = status.unwrap_or_else(|| panic!("{}", self.process.failure("did not exit")));
        self.process.wait_for_output();
        status
    }
}

impl Exited {
    /// Returns the ledger counter at `path`, such as `/events/accepted`, or 0 if it is absent.
    pub fn count(&self, path: &str) -> u64 {
        count(&self.report, path)
    }

    /// Asserts that the engine exited with status 0 and a balanced ledger.
    pub fn assert_balanced(&self) {
        let ledger = &self.report["ledger"];
        assert_eq!(ledger["imbalances"], serde_json::json!([]), "{:#}", self.report);
        assert_eq!(ledger["balanced"], true, "{ledger:#}");
        assert_eq!(self.status.code(), Some(0), "{:#?}", self.log);
        let bugs: Vec<_> =
            self.log.iter().filter(|line| line.contains("This is a bug") || line.contains("panic")).collect();
        assert!(bugs.is_empty(), "{bugs:#?}");
    }

    pub fn processed(&self) -> u64 {
        ["realtime", "transactional", "batch"].iter().map(|c| self.count(&format!("/events/processed/{c}"))).sum()
    }
}

/// Returns the detail of a report's finding for `condition`.
pub fn finding<'a>(report: &'a Value, condition: &str) -> Option<&'a str> {
    let mut findings = report["findings"].as_array().into_iter().flatten();
    findings.find(|finding| finding["condition"] == condition)?["detail"].as_str()
}

/// Returns the counter at `path` in a report's ledger.
pub fn count(report: &Value, path: &str) -> u64 {
    report["ledger"].pointer(path).and_then(Value::as_u64).unwrap_or(0)
}

/// Sums the per-reason counters under `path` in a report's ledger.
pub fn sum(report: &Value, path: &str) -> u64 {
    let reasons = report["ledger"].pointer(path).and_then(Value::as_object);
    reasons.map_or(0, |reasons| reasons.values().filter_map(Value::as_u64).sum())
}
