//! The syslog relay, against rsyslog.

use std::collections::BTreeSet;
use std::fs;
use std::net::TcpStream;
use std::process::Command;

use eventstream_support::process::{Daemon, capture, child_command};
use eventstream_tests::bridge::conformance::{Condition, Connections, Target, run};
use eventstream_tests::bridge::{Gateway, WAIT_TIMEOUT, engine, publish, wait_until};
use eventstream_tests::certificates::TestCa;
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::ports::free_ports;
use eventstream_tests::skipped;
use rustix::process::Signal;
use tempfile::TempDir;

use super::full_run::is_full_run;
use crate::senders::Programs;

struct Rsyslog {
    daemon: Daemon,
    dir: TempDir,
    port: u16,
}

impl Rsyslog {
    /// Starts rsyslog with inputs that include a TCP listener on `port`. It writes each message in the format `template`.
    fn start(test: &str, port: u16, inputs: &str, template: &str) -> Option<Self> {
        let programs = Programs::unpack().inspect_err(|error| skipped(test, &error.to_string())).ok()?;
        let (dir, libraries) = (TempDir::new().unwrap(), programs.libraries());
        let config = format!(
            "{inputs}\ntemplate(name=\"line\" type=\"string\" string=\"{template}\\n\")\n\
             if $inputname != 'rsyslogd' then action(type=\"omfile\" file=\"{}/messages\" template=\"line\")\n",
            dir.path().display()
        );
        fs::write(dir.path().join("rsyslog.conf"), config).unwrap();
        let mut command = child_command(programs.find("rsyslogd"));
        command
            .args(["-n", "-iNONE", "-f"])
            .arg(dir.path().join("rsyslog.conf"))
            .arg("-M")
            .arg(libraries.join("rsyslog"));
        command.env("LD_LIBRARY_PATH", libraries);
        let mut server = Self { daemon: Daemon::start(command).unwrap(), dir, port };
        server.wait();
        Some(server)
    }

    fn wait(&mut self) {
        self.daemon.ready_when(WAIT_TIMEOUT, || TcpStream::connect(("127.0.0.1", self.port)).is_ok()).unwrap();
    }
}

impl Target for Rsyslog {
    fn config(&self) -> String {
        format!("syslog: {{address: '127.0.0.1:{}', transport: tcp, confirm: true, timeout_ms: 300}}", self.port)
    }

    fn connections(&self) -> Connections {
        Connections::PerBatch
    }

    fn set(&mut self, condition: Condition, is_on: bool) {
        match (condition, is_on) {
            (Condition::SmallRequests, _) => {}
            (Condition::Throttled, _) => self.daemon.signal(if is_on { Signal::STOP } else { Signal::CONT }),
            // Syslog has no error responses, so a wrong address is the only misconfiguration that a sender can see.
            (_, true) => _ = self.daemon.kill(),
            (_, false) => {
                self.daemon.restart();
                self.wait();
            }
        }
    }

    fn stored(&mut self) -> Vec<String> {
        let text = fs::read_to_string(self.dir.path().join("messages")).unwrap_or_default();
        text.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n')).map(str::to_owned).collect()
    }
}

#[test]
fn rsyslog_conforms() {
    let [port] = free_ports();
    let inputs = format!("module(load=\"imtcp\")\ninput(type=\"imtcp\" address=\"127.0.0.1\" port=\"{port}\")");
    if let Some(mut server) = Rsyslog::start("rsyslog_conforms", port, &inputs, "%rawmsg%") {
        run(&mut server);
    }
}

#[test]
fn rsyslog_sees_the_original_host_and_time_over_each_transport() {
    let (authority, [tcp, tls, udp, relp, relp_tls, closed]) = (TestCa::new(), free_ports());
    let (server, client, ca) = (authority.sign("siem.test"), authority.sign("gateway.test"), authority.file());
    // This certificate is self-signed, is marked as a CA, and has no alternative names.
    let (own, own_key) = (authority.dir().join("own.pem"), authority.dir().join("own.key"));
    let openssl = |words: &str| capture(Command::new("openssl").args(words.split(' ')).current_dir(authority.dir()));
    openssl("req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=a -keyout own.key -out own.pem")
        .unwrap();
    let fingerprint = openssl("x509 -noout -fingerprint -sha256 -in own.pem").unwrap();
    let inputs = format!(
        "global(defaultNetstreamDriverCAFile={ca:?} defaultNetstreamDriverCertFile={:?} defaultNetstreamDriverKeyFile={:?})\n\
         module(load=\"imudp\")\ninput(type=\"imudp\" address=\"127.0.0.1\" port=\"{udp}\")\nmodule(load=\"imtcp\")\n\
         input(type=\"imtcp\" address=\"127.0.0.1\" port=\"{tls}\" streamDriver.name=\"gtls\" streamDriver.mode=\"1\" \
         streamDriver.authMode=\"x509/certvalid\")\ninput(type=\"imtcp\" address=\"127.0.0.1\" port=\"{tcp}\")\n\
         module(load=\"imrelp\")\ninput(type=\"imrelp\" address=\"127.0.0.1\" port=\"{relp}\")\n\
         input(type=\"imrelp\" address=\"127.0.0.1\" port=\"{relp_tls}\" tls=\"on\" tls.myCert={:?} tls.myPrivKey={:?} \
         tls.caCert={ca:?} tls.authMode=\"certvalid\")",
        server.certificate, server.key, own, own_key
    );
    let template = "%pri%|%timereported:::date-rfc3339%|%hostname%|%app-name%|%structured-data%|%msg%";
    let test = "rsyslog_sees_the_original_host_and_time_over_each_transport";
    let Some(mut server) = Rsyslog::start(test, tcp, &inputs, template) else { return };
    let dir = DataDir::new();
    let engine = engine(&dir);
    let decoded = r#"{"source":"192.0.2.1","time":"2026-03-14T09:26:53.5Z","facility":4,"severity":2,"hostname":"db-1",
        "app":"su","structured_data":"[a@1 b=\"c\"]","message":"one\n<0>two"}"#;
    publish(
        &engine,
        [decoded, "<14>1 2003-10-11T22:14:15.003+02:00 web-1 app - - - raw"].into_iter().map(str::to_owned),
    );
    let expected = [
        "34|2026-03-14T09:26:53.500000Z|db-1|su|[a@1 b=\"c\"]|one#012<0>two",
        "14|2003-10-11T22:14:15.003+02:00|web-1|app|-|raw",
    ];
    let start = |port: u16, options: &str| {
        let target = format!("syslog: {{address: '127.0.0.1:{port}', transport: {options}}}");
        Gateway::start(&engine, &format!("group: g{}", fastrand::u64(..)), &target)
    };
    let anonymous = format!("tls, tls: {{ca_file: {ca:?}, server_name: siem.test");
    let identity = format!("cert_file: {:?}, key_file: {:?}", client.certificate, client.key);
    let known = format!("{anonymous}, {identity}}}");
    let confirmed = format!("{known}, confirm: true");
    let pinned = |fingerprint: &str| format!("relp, tls: {{{identity}}}, fingerprints: ['{fingerprint}']");
    let working = [
        (tcp, "tcp, settle_ms: 0"),
        (tcp, "tcp, framing: newline, settle_ms: 0"),
        (udp, "udp"),
        (tls, &format!("{known}, settle_ms: 0")),
        (tls, &confirmed),
        (relp, "relp"),
        (relp_tls, &format!("relp, tls: {{ca_file: {own:?}, {identity}}}")),
        (relp_tls, &pinned(fingerprint.trim())),
    ];
    for (count, (port, options)) in (1..).zip(working) {
        let gateway = start(port, options);
        wait_until(options, || gateway.metric("events_delivered_total") == 2 && server.stored().len() >= 2 * count);
        assert_eq!(server.stored(), expected.repeat(count), "{options}");
    }
    for (port, options) in [
        (closed, "udp"),
        (tls, "tcp"),
        (tls, &(anonymous + "}")),
        (tls, &known.replace("name: siem", "name: other")),
        (relp, "tcp"),
        (relp_tls, &pinned(&format!("sha-1{}", ":00".repeat(20)))),
        (relp_tls, &format!("relp, tls: {{ca_file: {ca:?}, {identity}}}")),
    ] {
        let gateway = start(port, options);
        wait_until(options, || gateway.readiness().contains("the target is failing"));
        assert_eq!(gateway.metric("events_delivered_total"), 0, "{options}");
    }
    engine.drain().assert_balanced();
}

#[test]
fn the_manuals_template_writes_the_lines_of_rsyslog() {
    let page = include_str!("../../../docs/migrating.md");
    let after = |start| page.lines().find_map(|line| line.strip_prefix(start)).unwrap();
    let ([port], dir) = (free_ports(), DataDir::new());
    let inputs = format!(r#"module(load="imtcp") input(type="imtcp" address="127.0.0.1" port="{port}")"#);
    let (test, template) =
        ("the_manuals_template_writes_the_lines_of_rsyslog", after("string=\"").replace("\\n\"", ""));
    let Some(mut server) = Rsyslog::start(test, port, &inputs, &template) else { return };
    let (engine, path) = (engine(&dir), server.dir.path().join("ours"));
    let _relay = Gateway::start(&engine, "group: relay", &server.config());
    let _files =
        Gateway::start(&engine, "time_zone: local", &format!("file: {{path: {path:?}, line: {}}}", after("line: ")));
    let messages = [
        "<38>Mar 14 09:26:53 db1 sshd[7]: one space",
        "<20>Mar 14 09:26:53 db1 postfix/smtpd[8]:none",
        "<83>Mar 14 09:26:53 db1 sudo:   three\tand a tab\n",
        "<8>1 2026-03-14T09:26:53Z db1 app 9 - [a b=\"c\"] RFC 5424",
    ];
    publish(&engine, messages.into_iter().map(str::to_owned));
    let ours = || Vec::from_iter(fs::read_to_string(&path).unwrap_or_default().lines().map(str::to_owned));
    wait_until("the lines", || [ours().len(), server.stored().len()] == [messages.len(); 2]);
    assert_eq!(ours(), server.stored());
    engine.drain().assert_balanced();
}

#[test]
fn restarts_of_rsyslog_during_a_backlog_lose_nothing() {
    const TEST: &str = "restarts_of_rsyslog_during_a_backlog_lose_nothing";
    const RESTARTS: usize = 10;
    const STEP: usize = 50_000;
    if !is_full_run() {
        return skipped(TEST, "it takes a minute, so only `cargo xtask verify --full` runs it");
    }
    for transport in ["tcp", "relp"] {
        let ([port], dir) = (free_ports(), DataDir::new());
        let inputs = format!(
            "module(load=\"im{transport}\")\ninput(type=\"im{transport}\" address=\"127.0.0.1\" port=\"{port}\")"
        );
        let Some(mut server) = Rsyslog::start(TEST, port, &inputs, "%msg%") else { return };
        let engine = engine(&dir);
        let gateway =
            Gateway::start(&engine, "", &format!("syslog: {{address: '127.0.0.1:{port}', transport: {transport}}}"));
        let file = server.dir.path().join("messages");
        let size = || fs::metadata(&file).map_or(0, |metadata| metadata.len());
        for first in (0..RESTARTS * STEP).step_by(STEP) {
            // The backlog builds up while rsyslog is down, and the next restart comes as soon as messages flow again.
            server.daemon.terminate(WAIT_TIMEOUT);
            publish(&engine, (first..first + STEP).map(|number| format!("<13>1 - host app - - - {number}")));
            let before = size();
            server.set(Condition::Down, false);
            wait_until("more messages", || size() > before);
        }
        server.daemon.terminate(WAIT_TIMEOUT);
        server.set(Condition::Down, false);
        wait_until("all acks", || gateway.metric("events_delivered_total") == (RESTARTS * STEP) as u64);
        let possible_count = gateway.metric("possible_duplicates_total");
        server.daemon.terminate(WAIT_TIMEOUT);
        let lines = server.stored();
        let numbers: BTreeSet<usize> = lines.iter().filter_map(|line| line.parse().ok()).collect();
        let duplicate_count = lines.len() - numbers.len();
        println!("{transport}: {} messages, {duplicate_count} duplicates, {possible_count} counted", numbers.len());
        assert!(numbers.into_iter().eq(0..RESTARTS * STEP), "{transport} has lost messages");
        assert!(possible_count > 0 && duplicate_count as u64 <= possible_count, "{transport}");
        engine.drain().assert_balanced();
    }
}
