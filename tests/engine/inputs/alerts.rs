//! Alerts on summaries: the log gets one start and one end for each key, whatever happens to the engine in between.

use std::net::UdpSocket;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use eventstream_storage::format::RecordView;
use eventstream_storage::log::Trust;
use eventstream_support::{http, wait};
use eventstream_tests::client::WAIT_TIMEOUT;
use eventstream_tests::data_directory::{DataDir, map_records};
use eventstream_tests::engine_process::{Engine, Setup};
use eventstream_tests::ports::free_ports;
use eventstream_tests::users::Users;
use serde_json::{Value, json};

const ALERT: &str = "name: busy, when: 'count_per_s > max_limit', for: 200ms, clear_after: 1s, topic: 'alerts/{host}'";

/// Sends about 100 records a second for each of the hosts, until it is dropped.
struct Traffic {
    port: u16,
    hosts: Arc<Mutex<Vec<&'static str>>>,
}

impl Traffic {
    fn start(first: &[&'static str]) -> Self {
        let ([port], hosts) = (free_ports(), Arc::new(Mutex::new(first.to_vec())));
        let (shared, socket) = (Arc::downgrade(&hosts), UdpSocket::bind("127.0.0.1:0").unwrap());
        std::thread::spawn(move || {
            while let Some(hosts) = shared.upgrade().map(|hosts| hosts.lock().unwrap().clone()) {
                // The host `big` sends the most, but stays below its own limit.
                for host in hosts.iter().chain(hosts.first().map_or(&[][..], |_| &["big", "big"])) {
                    let record = json!({"host": host, "limit": if *host == "big" { 1_000_000 } else { 1 }});
                    socket.send_to(record.to_string().as_bytes(), ("127.0.0.1", port)).unwrap();
                }
                std::thread::sleep(Duration::from_millis(10));
            }
        });
        Self { port, hosts }
    }

    fn set(&self, hosts: &[&'static str]) {
        *self.hosts.lock().unwrap() = hosts.to_vec();
    }

    fn inputs(&self, alerts: &str) -> String {
        let summary = format!("{{topic: rows, every: 100ms, by: [host], max: [limit], top: 1, alerts: [{alerts}]}}");
        format!("inputs: [{{udp_port: {}, decode: json, keep: none, summaries: [{summary}]}}]\n", self.port)
    }
}

fn wait_for_active(engine: &Engine, count: u64) -> Value {
    engine.wait_until(&format!("{count} active alerts"), |report| {
        report["alerts"]["rules"][0]["active"] == count && report["alerts"]["unstored_events"] == 0
    })
}

/// Returns the stored events of each host, as `started`, or as the reason for their end.
fn stored(dir: &DataDir, hosts: &[&str]) -> Vec<String> {
    let read = |record: &RecordView<'_>| serde_json::from_slice::<Value>(record.event().payload());
    let events = map_records(&dir.path().join("log/default"), Trust::Nothing, read).0;
    let events = Vec::from_iter(events.into_iter().flatten().filter(|event| event["alert"] == "busy"));
    let of_host = |host: &&str| {
        let own = Vec::from_iter(events.iter().filter(|event| event["host"] == *host));
        assert!(own.as_chunks::<2>().0.iter().all(|pair| pair[0]["alert_id"] == pair[1]["alert_id"]), "{own:#?}");
        Vec::from_iter(own.iter().map(|event| event["alert_reason"].as_str().unwrap_or("started"))).join(" ")
    };
    hosts.iter().map(of_host).collect()
}

#[test]
fn each_key_starts_and_ends_once_across_restarts_and_reloads() {
    let (dir, scratch, traffic) = (DataDir::new(), tempfile::tempdir().unwrap(), Traffic::start(&["a", "b", "c"]));
    // Without deduplication, only the journal can keep an event from being stored twice.
    let config = |alerts: &str| format!("{}dedup: {{classes: []}}\n{}", dir.storage(""), traffic.inputs(alerts));
    let setup =
        Setup::default().taking_over(&scratch.path().join("control.sock")).config(&config(&format!("{{{ALERT}}}")));
    let engine = setup.start();
    engine.set_state("emergency");
    // This is the state in which a crash finds the events both in the file and in the log.
    let unconfirmed = wait::poll(WAIT_TIMEOUT, 1, || std::fs::read(dir.path().join("alerts"))).unwrap();
    wait_for_active(&engine, 3);
    engine.kill();
    if String::from_utf8_lossy(&unconfirmed).matches("quiet_ns").count() == 3 {
        std::fs::write(dir.path().join("alerts"), unconfirmed).unwrap();
    }

    let old = setup.start();
    wait_for_active(&old, 3);
    let engine = setup.start();
    old.exited().assert_balanced();
    traffic.set(&["b", "c"]);
    wait_for_active(&engine, 2);
    engine.drain().assert_balanced();

    // No message arrives in this run, so no window closes.
    traffic.set(&[]);
    let engine = setup.start();
    wait_for_active(&engine, 0);
    traffic.set(&["c"]);
    wait_for_active(&engine, 1);
    engine.rewrite_config(&config(""));
    engine.ask(&["reload"]);
    engine.wait_until("the alert's removal", |report| report["alerts"].is_null());
    engine.drain().assert_balanced();
    let expected = ["started cleared", "started cleared", "started cleared started removed", ""];
    assert_eq!(stored(&dir, &["a", "b", "c", "big"]), expected);
}

#[test]
fn the_windows_that_spread_holds_at_shutdown_can_start_an_alert() {
    let (dir, [port]) = (DataDir::new(), free_ports());
    let summary = "{topic: rows, every: 1s, spread: 1m, sum: [bytes], alerts: [{name: busy, when: 'bytes > 9'}]}";
    let inputs = format!("inputs: [{{udp_port: {port}, decode: flow, keep: none, summaries: [{summary}]}}]\n");
    let engine = Setup::default().config(&(dir.storage("") + &inputs)).start();
    // A NetFlow 5 record with 5,000 bytes in the last 5 seconds.
    let now_s = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs() as u32;
    let words = [0x5_0001, 9000, now_s, 0, 0, 0, 1, 2, 0, 0, 5, 5000, 4000, 9000, 0, 0, 0, 0];
    UdpSocket::bind("127.0.0.1:0")
        .unwrap()
        .send_to(&words.map(u32::to_be_bytes).concat(), ("127.0.0.1", port))
        .unwrap();
    engine.drain().assert_balanced();
    let is_alert = |record: &RecordView<'_>| record.event().topic().starts_with("alerts");
    let found = map_records(&dir.path().join("log/default"), Trust::Nothing, is_alert).0;
    assert_eq!(found.iter().filter(|is_alert| **is_alert).count(), 1);
}

#[test]
fn an_event_that_a_crash_kept_out_of_the_log_is_published_by_the_next_run() {
    let (dir, traffic) = (DataDir::new(), Traffic::start(&["a"]));
    // The batch window holds the event in memory.
    let topics = "topics: [{name: alerts/a, class: batch, window: {max_events: 100, max_ms: 60000}}]\n";
    let config = dir.storage("") + &traffic.inputs(&format!("{{{ALERT}}}"));
    let engine = Setup::default().config(&config).config(topics).start();
    engine.wait_until("the event", |report| report["alerts"]["published_events"] == 1);
    engine.kill();
    assert_eq!(stored(&dir, &["a"]), [""]);
    let engine = Setup::default().config(&config).start();
    wait_for_active(&engine, 1);
    engine.drain().assert_balanced();
    assert_eq!(stored(&dir, &["a"]), ["started"]);
}

#[test]
fn active_alerts_are_bounded_and_shown_to_those_who_may_read_them() {
    let (users, traffic) = (Users::new(), Traffic::start(&["a", "<b>"]));
    let tokens = ["#", "alerts/a"].map(|topics| {
        users.add(&format!("u{}", topics.len()), &["--subscribe", topics, "--admin", "report", "--admin", "metrics"])
    });
    let config = users.section("") + &traffic.inputs(&format!("{{{ALERT}, max_active: 2}}"));
    let engine = Setup::default().with_http().config(&config).start();
    wait_for_active(&engine, 2);
    traffic.set(&["a", "<b>", "c"]);
    engine.wait_until("the limit", |report| report["findings"].to_string().contains("alert_limit_reached"));
    let get = |path: &str, token: &str| http::get_as(engine.http_port(), path, token).unwrap().body;
    let keys = |token: &str| {
        let alerts: Vec<Value> = serde_json::from_str(&get("/alerts", token)).unwrap();
        std::collections::BTreeSet::from_iter(
            alerts.iter().map(|alert| alert["key"][0][1].as_str().unwrap().to_owned()),
        )
    };
    assert_eq!([keys(&tokens[0]), keys(&tokens[1])], [["<b>".into(), "a".into()].into(), ["a".into()].into()]);
    assert!(get("/metrics", &tokens[1]).contains("eventstream_alerts_suppressed{alert=\"busy\"} 1\n"));
    let gauge_count = |token: &str| get("/metrics", token).matches("\neventstream_alert_firing{").count();
    assert_eq!([gauge_count(&tokens[0]), gauge_count(&tokens[1])], [2, 1]);
    assert!(!get("/report", &tokens[1]).contains("<b>"));
    let screen = engine.ask(&["top", "--once"]);
    assert!(screen.contains("Active alerts (2)") && screen.contains("<b>"), "{screen}");
    // Without a data directory, the alerts end with the run.
    let exited = engine.drain();
    exited.assert_balanced();
    assert_eq!(exited.report["alerts"]["published_events"], 4);
}
