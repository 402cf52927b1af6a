//! Rows show whether their window may have had rows before, so that a target need not replace those.

use std::net::UdpSocket;
use std::time::{Duration, SystemTime};

use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::Setup;
use eventstream_tests::ports::free_ports;
use eventstream_tests::subscriber::Subscriber;
use serde_json::Value;

use super::decoding::dated_netflow5;

const EVERY: Duration = Duration::from_millis(100);

/// Returns the middle of the next window. A flow's time is rounded, so it must not be at an edge.
fn next_window() -> SystemTime {
    let now_ms = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis() as u64;
    SystemTime::UNIX_EPOCH + Duration::from_millis(now_ms / 100 * 100) + EVERY + EVERY / 2
}

#[test]
fn only_the_first_row_of_a_window_from_the_downtime_continues_none() {
    let [port] = free_ports();
    let dir = DataDir::new();
    let summary = "{topic: rows, every: 100ms, spread: 200ms, sum: [bytes]}";
    let input = format!("inputs: [{{udp_port: {port}, decode: flow, keep: none, summaries: [{summary}]}}]\n");
    let setup = Setup::default().config(&(dir.storage("fsync: always") + &input));
    let router = UdpSocket::bind("127.0.0.1:0").unwrap();
    let old = SystemTime::now() - Duration::from_secs(60);
    let mut downtime = next_window() - Duration::from_secs(120);
    for (case, is_killed) in [("the first start", false), ("after a stop", true), ("after a crash", false)] {
        let engine = setup.start();
        let mut subscriber = Subscriber::connect(engine.tcp_port());
        subscriber.subscribe(r#"{"sub":1,"filter":"rows"}"#);
        let mut continues = |end: SystemTime| {
            let now = SystemTime::now();
            router.send_to(&dated_netflow5(0, now, now.duration_since(end).unwrap()), ("127.0.0.1", port)).unwrap();
            let row: Value = serde_json::from_slice(&subscriber.event().payload).unwrap();
            assert_eq!(row["bytes"], 100, "{case}: {row}");
            row["continues"] == true
        };
        assert_eq!(continues(old), case != "the first start", "{case}: a window of an earlier run");
        assert_eq!([continues(downtime), continues(downtime)], [false, true], "{case}: a window from the downtime");
        if is_killed {
            engine.kill();
        } else {
            engine.drain().assert_balanced();
        }
        downtime = next_window();
        std::thread::sleep(5 * EVERY);
    }
}
