//! An alert on a summary passes through the shipped rule in Debian's Prometheus, and its Alertmanager, to a webhook.

use std::net::UdpSocket;

use eventstream_support::debian::Suite;
use eventstream_support::process::{Process, child_command};
use eventstream_tests::bridge::web::{Reply, Server};
use eventstream_tests::bridge::{WAIT_TIMEOUT, wait_until};
use eventstream_tests::engine_process::{Engine, Setup};
use eventstream_tests::{http, ports};
use serde_json::Value;

use crate::bridges::full_run::in_full_run;
use crate::prometheus::{Prometheus, programs};

const HOST: &str = "a\"\\\nb";

/// Returns an engine with an active alert, and a function whose calls keep that active.
pub fn alerting_engine() -> (Engine, impl Fn()) {
    let ([port], socket) = (ports::free_ports(), UdpSocket::bind("127.0.0.1:0").unwrap());
    let alert = "{name: busy, when: count > 0, clear_after: 3s}";
    let summary = format!("{{topic: rows, every: 100ms, by: [host, severity], alerts: [{alert}]}}");
    let inputs = format!("inputs: [{{udp_port: {port}, decode: json, keep: none, summaries: [{summary}]}}]\n");
    let engine = Setup::default().with_http().config(&inputs).start();
    let record = serde_json::json!({"host": HOST, "severity": 3}).to_string();
    let send = move || _ = socket.send_to(record.as_bytes(), ("127.0.0.1", port)).unwrap();
    engine.wait_until("the alert", |report| {
        send();
        report["alerts"]["rules"][0]["active"] == 1
    });
    (engine, send)
}

#[test]
fn an_alert_starts_and_ends_in_alertmanager() {
    let unpack = || Suite::open("bookworm")?.package("prometheus-alertmanager");
    let Some(root) = in_full_run("an_alert_starts_and_ends_in_alertmanager", unpack) else { return };
    let (dir, port, webhook) = (tempfile::tempdir().unwrap(), ports::reserved(), Server::new());
    let config = format!(
        "route: {{receiver: hook, group_by: ['...'], group_wait: 0s, group_interval: 1s}}\n\
         receivers: [{{name: hook, webhook_configs: [{{url: '{}'}}]}}]\n",
        webhook.url()
    );
    std::fs::write(dir.path().join("config.yml"), config).unwrap();
    let webhook = webhook.answer(|_| Reply { status: 200, body: String::new() });
    // Debian's build reads its templates from /usr/share, so it gets a private view of that directory.
    let mut command = child_command("unshare");
    command.args(["--map-root-user", "--mount", "sh", "-c", r#"mount --bind "$0" /usr/share && exec "$@""#]);
    command.args(["usr/share", "usr/bin/prometheus-alertmanager"].map(|path| root.join(path)));
    command.args(["--config.file=config.yml", "--storage.path=.", "--cluster.listen-address=", "--log.level=warn"]);
    command.arg(format!("--web.listen-address=127.0.0.1:{port}")).current_dir(&dir);
    let mut alertmanager = Process::spawn(&mut command).unwrap();
    alertmanager.ready_when(WAIT_TIMEOUT, || http::get(port, "/-/ready").is_ok()).unwrap();
    let (programs, (engine, send)) = (programs().unwrap(), alerting_engine());
    let alerting = format!("alerting: {{alertmanagers: [{{static_configs: [{{targets: ['127.0.0.1:{port}']}}]}}]}}");
    let _prometheus = Prometheus::start_with(programs, dir.path(), &engine, "/metrics", &alerting);
    let labels = |status: &str| {
        let all = webhook.requests().into_iter().map(|request| serde_json::from_str::<Value>(&request.body).unwrap());
        let mut labels = all.filter(|body| body["status"] == status).map(|mut body| body["commonLabels"].take());
        labels.find(|labels| labels["alertname"] == "EventStreamSummaryAlert")
    };
    wait_until("the start", || {
        send();
        labels("firing").is_some()
    });
    let started = labels("firing").unwrap();
    assert_eq!(["alert", "host", "field_severity"].map(|name| &started[name]), ["busy", HOST, "3"]);
    assert_eq!(labels("resolved"), None);
    wait_until("the end", || labels("resolved").as_ref() == Some(&started));
    engine.drain().assert_balanced();
}
