//! Tests with Debian's Prometheus and promtool, unpacked into the target directory.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use eventstream_core::frame::Priority;
use eventstream_metrics::Report;
use eventstream_support::debian::Suite;
use eventstream_support::process::{Process, capture, child_command, feed, workspace_root};
use eventstream_tests::certificates::TestCa;
use eventstream_tests::client::{WAIT_TIMEOUT, publish};
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::{Engine, Setup};
use eventstream_tests::subscriber::Subscriber;
use eventstream_tests::{http, ports, skipped};
use serde_json::{Value, json};

const ALERTS: &str = "configs/prometheus/alerts.yaml";
const REFERENCE: &str =
    concat!(include_str!("../../docs/reference/metrics.md"), include_str!("../../docs/reference/gateway-metrics.md"));
/// Metrics that were released before the project adopted Prometheus' conventions for names and units.
const IRREGULAR: &[&str] = &[
    "eventstream_busy_ns_per_event",
    "eventstream_consumed_to_dispatched_ns",
    "eventstream_consumed_to_handler_ns",
    "eventstream_dedup_effective_window_ns",
    "eventstream_gap_missing_total",
    "eventstream_log_sync_ns",
    "eventstream_runner_busy_ns_total",
    "eventstream_runner_elapsed_ns_total",
    "eventstream_rx_to_handler_ns",
];

/// Returns the directory of the Prometheus binaries, or the reason why they are unavailable.
pub fn programs() -> Result<&'static Path, &'static str> {
    static DIRECTORY: LazyLock<Result<PathBuf, String>> = LazyLock::new(|| {
        let unpack = || Suite::open("bookworm")?.package("prometheus");
        unpack().map(|dir| dir.join("usr/bin")).map_err(|error| error.to_string())
    });
    DIRECTORY.as_deref().map_err(String::as_str)
}

fn metrics(engine: &Engine) -> String {
    http::get(engine.http_port(), "/metrics").unwrap().body
}

/// Starts an engine that exports every metric that the alerts use.
fn start(dir: &DataDir) -> Engine {
    let [udp, tcp, flows] = ports::free_ports();
    let inputs = format!(
        "inputs: [{{udp_port: {udp}, format: datagram, topic: a, id: {{bytes: 4}}, multicast_groups: [239.1.1.1], \
         multicast_interface: lo}}, {{tcp_port: {tcp}, decode: syslog, topic: b}}, {{udp_port: {flows}, decode: flow, topic: c}}]\n"
    );
    let engine = Setup::default().with_http().config(&(dir.storage("fsync: every") + &inputs)).start();
    drop(Subscriber::subscribed(engine.tcp_port(), json!({"sub": 1, "filter": "#", "group": "billing"})));
    let empty_sflow = [&[0, 0, 0, 5][..], &[0; 20]].concat();
    std::net::UdpSocket::bind("127.0.0.1:0").unwrap().send_to(&empty_sflow, ("127.0.0.1", flows)).unwrap();
    engine.wait_until("an exporter", |report| report["exporters"].is_array());
    engine
}

/// Returns the metrics of both nodes of a cluster with TLS.
fn cluster_metrics() -> String {
    let authority = TestCa::new();
    let tls = authority.sign("127.0.0.1").section(&format!("ca_file: {}", authority.file().display()));
    let nodes = [1, 2].map(|id| format!("{{id: {id}, address: '127.0.0.1:{}'}}", ports::reserved())).join(", ");
    let dirs = [DataDir::new(), DataDir::new()];
    let engines = [1, 2].map(|node| {
        let cluster = format!("cluster: {{topics: [a], node: {node}, nodes: [{nodes}], {}}}\n", tls.trim_end());
        Setup::default().with_http().config(&(dirs[node - 1].storage("fsync: every") + &cluster)).start()
    });
    let served = std::cell::RefCell::new(String::new());
    engines[0].wait_until("a leader", |_| {
        served.replace(engines.iter().map(metrics).collect());
        served.borrow().contains("eventstream_cluster_member_lag_entries{")
    });
    served.into_inner()
}

#[test]
fn each_alert_fires_when_it_should() {
    let programs = match programs() {
        Ok(programs) => programs,
        Err(reason) => return skipped("each_alert_fires_when_it_should", reason),
    };
    for (command, file) in [
        ("check", ALERTS),
        ("test", "configs/prometheus/alerts.test.yaml"),
        ("test", "configs/prometheus/gateway-alerts.test.yaml"),
    ] {
        let mut promtool = Command::new(programs.join("promtool"));
        capture(promtool.args([command, "rules"]).arg(workspace_root().join(file))).unwrap_or_else(|e| panic!("{e}"));
    }
    let tests = fs::read_to_string(workspace_root().join("configs/prometheus/alerts.test.yaml")).unwrap();
    let rules = fs::read_to_string(workspace_root().join(ALERTS)).unwrap();
    for alert in rules.lines().filter_map(|line| line.trim().strip_prefix("- alert: ")) {
        assert!(tests.contains(&format!("alertname=\"{alert}\"")), "{alert} has no test");
    }
}

/// Returns the metrics for a NIC that counts its drops, which no software device does, and for a shared bridge.
fn simulated_metrics() -> String {
    let mut report = Report::default();
    report.nic_drops.push(Default::default());
    report.nic_drops[0].missed = Some(0);
    report.nic_drops[0].counters.insert("pps_allowance_exceeded".into(), 0);
    report.bridges =
        serde_json::from_value(json!([{"name": "b", "rejected": 1}, {"name": "b", "rejected": 2}])).unwrap();
    eventstream_admin::prometheus(&report)
}

#[test]
fn the_engine_has_every_metric_that_an_alert_names() {
    let dir = DataDir::new();
    let engine = start(&dir);
    let served = metrics(&engine)
        + &cluster_metrics()
        + &simulated_metrics()
        + &metrics(&crate::alertmanager::alerting_engine().0);
    let rules = fs::read_to_string(workspace_root().join(ALERTS)).unwrap();
    let words = rules.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_');
    let named: BTreeSet<&str> = words.filter(|word| word.starts_with("eventstream_")).collect();
    assert!(named.len() > 10, "{named:?}");
    for name in named {
        assert!(served.contains(&format!("\n# TYPE {name} ")), "{name}: {served}");
    }
    assert!(served.contains("_undelivered_total{bridge=\"b\",reason=\"rejected\"} 3\n"), "{served}");
    assert!(served.contains("\neventstream_subscription_lag_events{kind=\"group\",name=\"billing\"} 0\n"), "{served}");
    engine.drain().assert_balanced();
}

#[test]
fn new_metrics_keep_to_the_rules_for_names() {
    let programs = match programs() {
        Ok(programs) => programs,
        Err(reason) => return skipped("new_metrics_keep_to_the_rules_for_names", reason),
    };
    let dir = DataDir::new();
    let engine = start(&dir);
    publish(engine.tcp_port(), Priority::Medium, 100);
    let mut promtool = Command::new(programs.join("promtool"));
    let (output, is_written) = feed(promtool.args(["check", "metrics"]), metrics(&engine).as_bytes()).unwrap();
    assert!(is_written, "{output:?}");
    let reported = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    // Each line starts with a metric name.
    let irregular: Vec<&str> =
        reported.lines().filter(|line| !IRREGULAR.contains(&line.split(' ').next().unwrap_or_default())).collect();
    assert!(irregular.is_empty(), "{irregular:#?}");
    engine.drain().assert_balanced();
}

/// A Prometheus server that scrapes one engine and evaluates the alerts.
pub struct Prometheus {
    child: Process,
    port: u16,
}

impl Prometheus {
    pub fn start(programs: &Path, dir: &Path, engine: &Engine, path: &str) -> Self {
        Self::start_with(programs, dir, engine, path, "")
    }

    /// Starts a server with further `sections` in its configuration.
    pub fn start_with(programs: &Path, dir: &Path, engine: &Engine, path: &str, sections: &str) -> Self {
        let port = ports::reserved();
        let config = format!(
            "global: {{scrape_interval: 1s, evaluation_interval: 1s}}\nrule_files: ['{}']\n\
             scrape_configs:\n- {{job_name: eventstream, metrics_path: {path}, static_configs: [{{targets: ['127.0.0.1:{}']}}]}}\n",
            workspace_root().join(ALERTS).display(),
            engine.http_port()
        );
        fs::create_dir_all(dir).unwrap();
        fs::write(dir.join("prometheus.yml"), config + sections).unwrap();
        let mut command = child_command(programs.join("prometheus"));
        command.arg(format!("--config.file={}", dir.join("prometheus.yml").display()));
        command.arg(format!("--storage.tsdb.path={}", dir.join("tsdb").display()));
        command.arg(format!("--web.listen-address=127.0.0.1:{port}")).arg("--log.level=warn");
        Self { child: Process::spawn(&mut command).unwrap(), port }
    }

    /// Queries the HTTP API. Returns `None` if the server is not listening yet.
    fn ask(&self, path: &str) -> Option<Value> {
        let answer = http::get(self.port, path).ok()?;
        serde_json::from_str::<Value>(&answer.body).ok().map(|mut answer| answer["data"].take())
    }

    /// Returns the series that match a query.
    fn query(&self, query: &str) -> Option<Vec<Value>> {
        let encoded = percent_encoding::utf8_percent_encode(query, percent_encoding::NON_ALPHANUMERIC);
        self.ask(&format!("/api/v1/query?query={encoded}"))?["result"].as_array().cloned()
    }

    /// Returns the most recently scraped value of a metric.
    pub fn value(&self, metric: &str) -> Option<u64> {
        self.query(metric)?.first()?["value"][1].as_str()?.parse().ok()
    }
}

/// Returns the panel title and query of each series on the Grafana dashboard, with a fixed rate interval substituted.
fn panels() -> Vec<(String, String)> {
    let text = fs::read_to_string(workspace_root().join("configs/grafana/eventstream.json")).unwrap();
    let dashboard: Value = serde_json::from_str(&text).unwrap();
    let panels = dashboard["panels"].as_array().unwrap();
    let of = |panel: &Value| {
        let title = panel["title"].as_str().unwrap().to_owned();
        let queries = panel["targets"].as_array().unwrap().iter().map(|target| target["expr"].as_str().unwrap());
        queries.map(|query| (title.clone(), query.replace("$__rate_interval", "30s"))).collect::<Vec<_>>()
    };
    let all: Vec<_> = panels.iter().flat_map(of).collect();
    assert!(all.len() > panels.len(), "{all:?}");
    all
}

#[test]
fn prometheus_scrapes_an_engine_under_load() {
    let programs = match programs() {
        Ok(programs) => programs,
        Err(reason) => return skipped("prometheus_scrapes_an_engine_under_load", reason),
    };
    let dir = DataDir::new();
    let engine = start(&dir);
    let mut prometheus = Prometheus::start(programs, &dir.path().with_file_name("prometheus"), &engine, "/metrics");
    let deadline = Instant::now() + WAIT_TIMEOUT;
    // One of the dashboard's latencies needs a datagram.
    let datagram = eventstream_tests::client::event(Priority::Medium, "t", b"");
    std::net::UdpSocket::bind("127.0.0.1:0").unwrap().send_to(&datagram, ("127.0.0.1", engine.udp_port())).unwrap();
    let (mut sent, mut seen) = (1, BTreeSet::new());
    while seen.len() < 3 {
        assert!(Instant::now() < deadline, "scraped: {seen:?}");
        publish(engine.tcp_port(), Priority::Medium, 1000);
        sent += 1000;
        seen.extend(prometheus.value("eventstream_events_accepted_total"));
        std::thread::sleep(Duration::from_millis(50));
    }
    while prometheus.value("eventstream_events_accepted_total") != Some(sent) {
        assert!(Instant::now() < deadline, "{sent} sent");
        std::thread::sleep(Duration::from_millis(50));
    }
    let rules = prometheus.ask("/api/v1/rules").unwrap();
    let rules: Vec<&Value> =
        rules["groups"].as_array().unwrap().iter().flat_map(|group| group["rules"].as_array().unwrap()).collect();
    for rule in rules {
        // The group has no members, and falls behind.
        let state = if rule["name"] == "EventStreamConsumerLags" { "pending" } else { "inactive" };
        assert_eq!(rule["health"], "ok", "{rule:#}");
        // Ignore the alerts that depend on the test machine's disk and speed.
        let is_ignored = rule["name"] == "EventStreamDiskNearlyFull" || rule["name"] == "EventStreamHandlerSlow";
        assert!(rule["state"] == state || is_ignored, "{rule:#}");
    }
    for (panel, query) in panels() {
        let found = prometheus.query(&query);
        // This engine has no such parts, and may have no findings.
        let may_be_empty = ["_nic_", "_bridge_", "_gateway_", "_copies_", "exporter_dropped", "condition =="];
        let may_be_empty = may_be_empty.iter().any(|part| query.contains(part));
        assert!(found.as_ref().is_some_and(|series| may_be_empty || !series.is_empty()), "{panel}: {query}: {found:?}");
        let mut words = query.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_');
        let name = words.find_map(|word| word.strip_prefix("eventstream_")).unwrap().trim_start_matches("gateway_");
        assert!(!may_be_empty || REFERENCE.contains(&format!("{name}`")), "{panel}: there is no metric {name}");
    }
    assert!(prometheus.child.terminate(WAIT_TIMEOUT).success());
    let ended = engine.drain();
    ended.assert_balanced();
    assert_eq!(ended.count("/events/accepted"), sent);
}
