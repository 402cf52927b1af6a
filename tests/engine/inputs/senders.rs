//! Senders are listed with exact counts, survive restarts, become findings, and stay hidden from other users.

use std::io::Write as _;
use std::net::{TcpStream, UdpSocket};
use std::time::{Duration, SystemTime};

use eventstream_storage::checked_line;
use eventstream_support::wait;
use eventstream_tests::client::WAIT_TIMEOUT;
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::{Engine, Setup, count, finding};
use eventstream_tests::http;
use eventstream_tests::ports::free_ports;
use eventstream_tests::users::Users;
use serde_json::{Value, json};

use super::decoding::{dated_netflow5, netflow5};

fn socket(host: u8) -> UdpSocket {
    UdpSocket::bind(format!("127.0.0.{host}:0")).unwrap()
}

fn send(from: &UdpSocket, port: u16, datagram: &[u8]) {
    from.send_to(datagram, ("127.0.0.1", port)).unwrap();
}

fn inputs(engine: &Engine) -> Value {
    serde_json::from_str::<Value>(&engine.ask(&["senders", "--json"])).unwrap()["inputs"].take()
}

/// Returns the `keys` of each sender of each input.
fn columns(inputs: &Value, keys: &[&str]) -> Value {
    let senders = inputs.as_array().unwrap().iter().flat_map(|input| input["senders"].as_array().unwrap());
    senders.map(|sender| keys.iter().map(|key| sender[key].clone()).collect::<Value>()).collect()
}

#[track_caller]
pub(super) fn wait_for(engine: &Engine, keys: &[&str], expected: Value) {
    let mut found = Value::Null;
    let is_expected = || {
        found = columns(&inputs(engine), keys);
        found == expected
    };
    wait::until(WAIT_TIMEOUT, 100, is_expected);
    assert_eq!(found, expected);
}

fn silent_subjects(report: &Value) -> Vec<&str> {
    let findings = report["findings"].as_array().unwrap().iter();
    findings.filter(|one| one["condition"] == "sender_silent").map(|one| one["subject"].as_str().unwrap()).collect()
}

#[test]
fn every_kind_of_input_counts_its_senders_across_reloads_and_restarts() {
    let ([syslog, flows, plain, tcp, lines], dir) = (free_ports(), DataDir::new());
    let config = |name: &str| {
        // If several sockets shared a port by the kernel's hash, the empty datagram could count as a kernel drop.
        dir.storage("")
            + "udp: {spread: address}\n"
            + &format!(
                "inputs: [{{udp_port: {syslog}, decode: syslog, topic: a, name: {name}}}, \
                 {{udp_port: {flows}, decode: flow, keep: none}}, \
                 {{udp_port: {plain}, format: datagram, topic: b, priority: low}}, \
                 {{tcp_port: {tcp}, decode: syslog, topic: c}}, {{tcp_port: {lines}, format: lines, topic: d}}]\n"
            )
    };
    let setup = Setup::default().taking_over(&dir.path().with_extension("sock")).config(&config("logs"));
    let engine = setup.start();
    let (host, router, feed) = (socket(2), socket(3), socket(4));
    send(&host, syslog, "<13>1 2001-09-09T01:46:40Z <b>\u{202e} app - - - text".as_bytes());
    send(&host, syslog, b"");
    for datagram in [netflow5(0, 0..10), netflow5(40, 0..10), b"not a flow".to_vec()] {
        send(&router, flows, &datagram);
    }
    for port in [tcp, lines] {
        TcpStream::connect(("127.0.0.1", port)).unwrap().write_all(b"<13>1 - db app - - - one\ntwo\n").unwrap();
    }
    send(&feed, plain, b"kept");
    engine.wait_until("the events", |report| count(report, "/events/accepted") == 6);
    engine.set_state("dropping");
    send(&feed, plain, b"shed");
    let keys = ["address", "hostname", "messages", "records", "undecodable", "lost_records", "shed"];
    let expected = |feed_count: u64| {
        json!([
            ["127.0.0.2", r"<b>\u{202e}", 2, 1, 1, 0, 0],
            ["127.0.0.3", null, 3, 20, 1, 30, 0],
            ["127.0.0.4", null, feed_count, feed_count, 0, 0, 1],
            ["127.0.0.1", "db", 2, 2, 0, 0, 0],
            ["127.0.0.1", null, 2, 2, 0, 0, 0],
        ])
    };
    wait_for(&engine, &keys, expected(2));
    let now_s = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs_f64();
    let offsets = columns(&inputs(&engine), &["clock_offset_seconds"]);
    for (index, time_s) in [(0, 1e9), (1, 0.0)] {
        assert!((offsets[index][0].as_f64().unwrap() - (time_s - now_s)).abs() < 120.0, "{offsets}");
    }
    let table = engine.ask(&["senders"]);
    assert!(table.contains(r"<b>\u{202e}") && table.contains("30 records") && table.contains("1 shed"), "{table}");

    engine.set_state("running");
    engine.rewrite_config(&config("renamed"));
    engine.ask(&["reload"]);
    send(&feed, plain, b"before the takeover");
    let successor = setup.start();
    engine.exited().assert_balanced();
    wait_for(&successor, &keys, expected(3));
    send(&feed, plain, b"before the shutdown");
    successor.wait_until("the last event", |report| count(report, "/events/accepted") >= 1);
    successor.drain().assert_balanced();
    let engine = setup.start();
    wait_for(&engine, &keys, expected(4));
    engine.drain().assert_balanced();
}

#[test]
fn a_full_list_reports_what_it_left_out_and_rate_limits_are_attributed() {
    let [port] = free_ports();
    let config = format!(
        "inputs: [{{udp_port: {port}, format: datagram, topic: a}}]\nsenders: {{max_per_input: 1}}\n\
         udp: {{rate_per_source: 1, burst_per_source: 5}}\n"
    );
    let (engine, busy) = (Setup::default().config(&config).start(), socket(2));
    (0..50).for_each(|_| send(&busy, port, b"x"));
    (10..13).for_each(|host| send(&socket(host), port, b"x"));
    let report = engine.wait_until("the full list", |report| {
        report["senders"][0]["unlisted_messages"] == 3 && report["findings"].to_string().contains("sender_list_full")
    });
    let limited = count(&report, "/datagrams/socket_source_over_rate");
    assert!(limited > 0, "{report}");
    wait_for(&engine, &["address", "messages", "rate_limited"], json!([["127.0.0.2", 50 - limited, limited]]));
    assert!(engine.ask(&["senders"]).contains("3 messages came from senders that are not listed"));
    engine.drain().assert_balanced();
}

#[test]
fn an_exporter_whose_clock_stays_wrong_is_a_finding() {
    let [port] = free_ports();
    let config = format!("inputs: [{{udp_port: {port}, decode: flow, keep: none, name: routers}}]\n");
    let engine = Setup::default().config(&config).start();
    // Only the second clock is neither right nor corrected.
    let routers = [(socket(2), 0), (socket(3), 50), (socket(4), 3600)];
    wait::until(2 * WAIT_TIMEOUT, 200, || {
        for (router, slow_s) in &routers {
            send(router, port, &dated_netflow5(0, SystemTime::now() - Duration::from_secs(*slow_s), Duration::ZERO));
        }
        finding(&engine.status(), "exporter_clock_wrong").is_some()
    });
    let text = engine.status()["findings"].to_string();
    assert!(text.contains("127.0.0.3 on routers") && text.contains("s before their arrival"), "{text}");
    assert!(!text.contains("127.0.0.2") && !text.contains("127.0.0.4"), "{text}");
    engine.drain().assert_balanced();
}

/// The unit tests cover how a sender becomes steady. This one starts from a saved list, which takes less time.
#[test]
fn a_silent_sender_is_a_finding_for_those_who_may_know_it_until_it_returns_or_is_forgotten() {
    let ([port], dir, users) = (free_ports(), DataDir::new(), Users::new());
    let steady = |host: u8| {
        let rhythm = json!({"is_steady": true, "longest_s": [0.1, 0.1]});
        json!([format!("127.0.0.{host}"), {"hostname": format!("router-{host}"), "messages": 9, "rhythm": rhythm}])
    };
    let saved =
        json!({"format": 1, "inputs": [{"input": {"name": "logs"}, "list": {"senders": [steady(2), steady(3)]}}]});
    std::fs::create_dir_all(dir.path()).unwrap();
    std::fs::write(dir.path().join("senders"), checked_line::encode(&saved)).unwrap();
    let admin = ["--admin", "report", "--admin", "metrics", "--admin", "health", "--admin", "control"];
    let [all, one, other] = [("all", "logs/#"), ("one", "logs/127.0.0.2/+"), ("other", "logs/+/sshd")]
        .map(|(name, filter)| users.add(name, &[&admin[..], &["--subscribe", filter]].concat()));
    let input =
        format!("inputs: [{{udp_port: {port}, decode: syslog, topic: 'logs/{{source}}/{{app}}', name: logs}}]\n");
    let config = dir.storage("") + &users.section("") + "senders: {silent_after_ms: 1000}\n";
    let setup = Setup::default().config(&(config.clone() + &input)).with_http();
    let engine = setup.start();
    engine.wait_until("two findings", |report| silent_subjects(report) == ["127.0.0.2 on logs", "127.0.0.3 on logs"]);
    let get = |path: &str, token: &str| http::get_as(engine.http_port(), path, token).unwrap();
    assert_eq!(get("/readyz", &all).status, 200);
    for path in ["/senders/data", "/metrics", "/report", "/overview"] {
        for (token, expected) in [(&all, [true, true]), (&one, [true, false]), (&other, [false, false])] {
            let body = get(path, token).body;
            let knows = |host| body.contains(&format!("127.0.0.{host}")) || body.contains(&format!("router-{host}"));
            assert_eq!([2, 3].map(knows), expected, "{path}: {body}");
        }
    }
    assert_eq!(silent_subjects(&get("/report", &other).json()), ["logs"]);
    let metrics = get("/metrics", &all).body;
    assert!(metrics.contains("\neventstream_sender_silent{input=\"logs\",source=\"127.0.0.3\"} 1\n"), "{metrics}");

    let forget = |query: &str, token: &str| {
        let (url, bearer) =
            (http::url(engine.http_port(), &format!("/senders/data?{query}")), format!("Bearer {token}"));
        http::request(http::config(), "DELETE", &url, &[("authorization", &bearer)], "").unwrap()
    };
    assert_eq!([forget("address=127.0.0.3", &one).status, forget("", &all).status], [400, 400]);
    assert_eq!(forget("silent=true", &one).json(), json!({"forgotten": 1}));
    engine.kill();

    let engine = setup.start();
    engine.wait_until("the remaining finding", |report| silent_subjects(report) == ["127.0.0.3 on logs"]);
    engine.rewrite_config(&(config.clone() + "inputs: []\n"));
    engine.ask(&["reload"]);
    assert!(silent_subjects(&engine.status()).is_empty(), "a removed input has no findings");
    engine.rewrite_config(&(config + &input));
    engine.ask(&["reload"]);
    let router = socket(3);
    engine.wait_until("the sender's return", |report| {
        send(&router, port, b"<13>back");
        report["senders"][0]["steady"] == 1 && silent_subjects(report).is_empty()
    });
    engine.set_state("paused");
    let paused = engine.status();
    std::thread::sleep(Duration::from_millis(2000));
    assert_eq!(silent_subjects(&engine.status()), silent_subjects(&paused), "a pause is not the sender's silence");
    assert_eq!(engine.ask(&["senders", "forget", "127.0.0.3"]).trim(), "forgot 1 sender");
    wait_for(&engine, &["address"], json!([]));
    engine.drain().assert_balanced();
}
