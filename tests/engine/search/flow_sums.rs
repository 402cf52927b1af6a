//! A sum of flows is right or incomplete, whatever happens to flows that wait for a rate, to running totals, or behind NAT.

use std::net::UdpSocket;
use std::time::{SystemTime, UNIX_EPOCH};

use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::{Engine, Setup};
use eventstream_tests::ports::free_ports;
use serde_json::Value;

use super::{address, search};

/// An IPFIX exporter, and the engine to which it sends.
struct Router {
    socket: UdpSocket,
    port: u16,
    dir: DataDir,
    started_seconds: u32,
}

fn now_seconds() -> u32 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs() as u32
}

impl Router {
    fn new() -> Self {
        let [port] = free_ports();
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        Self { socket, port, dir: DataDir::new(), started_seconds: now_seconds() - 60 }
    }

    fn config(&self, settings: &str) -> String {
        let input = format!("udp_port: {}, decode: flow, topic: 'flows/{{source}}'", self.port);
        format!("{}inputs: [{{{input}, {settings}}}]\n", self.dir.storage(""))
    }

    fn setup(&self, settings: &str) -> Setup {
        Setup::default().config(&self.config(settings)).taking_over(&self.dir.path().with_extension("sock"))
    }

    /// Sends one record with its template. The first field of an options record is its scope.
    fn send(&self, is_options: bool, record: &[(u16, u32)]) {
        let (id, count) = (256 + u16::from(is_options), record.len() as u16);
        let head = if is_options { vec![3, 10 + 4 * count, id, count, 1] } else { vec![2, 8 + 4 * count, id, count] };
        let template = head.into_iter().chain(record.iter().flat_map(|field| [field.0, 4]));
        let mut sets = Vec::from_iter(template.chain([id, 4 + 4 * count]).flat_map(u16::to_be_bytes));
        sets.extend(record.iter().flat_map(|field| field.1.to_be_bytes()));
        let header = [10 << 16 | (16 + sets.len() as u32), now_seconds(), 0, 1].map(u32::to_be_bytes);
        self.socket.send_to(&[header.as_flattened(), &sets].concat(), ("127.0.0.1", self.port)).unwrap();
    }

    fn send_sampled(&self, engine: &Engine, sampler: u32) {
        self.send(false, &[(1, 7), (48, sampler)]);
        engine.wait_until("the wait", |_| sum(engine, "flows/#").2.contains("until their sampling rate arrives"));
    }

    /// Returns whether the file of running totals contains `text`.
    fn has_saved(&self, text: &str) -> bool {
        std::fs::read_to_string(self.dir.path().join("flow-totals")).is_ok_and(|file| file.contains(text))
    }
}

/// Returns the sum of `bytes`, the exit code and the messages.
fn sum(engine: &Engine, arguments: &str) -> (u64, i32, String) {
    sum_in(["--address", &address(engine)], arguments)
}

fn sum_in(place: [&str; 2], arguments: &str) -> (u64, i32, String) {
    let found = search(&Vec::from_iter(arguments.split(' ').chain(["--sum", "bytes", "--json"]).chain(place)));
    let bytes = |line| serde_json::from_str::<Value>(line).unwrap()["bytes"].as_u64().unwrap();
    (found.stdout.lines().map(bytes).sum(), found.code.unwrap(), found.stderr)
}

fn wait_for_sum(engine: &Engine, arguments: &str, bytes: u64) -> (i32, String) {
    engine.wait_until("the sum", |_| sum(engine, arguments).0 == bytes);
    let (_, code, messages) = sum(engine, arguments);
    (code, messages)
}

#[test]
fn flows_wait_through_a_reload_and_a_takeover_and_a_stop_stores_them_as_incomplete() {
    let router = Router::new();
    let summary = "summaries: [{topic: flows/rows, every: 1s, sum: [bytes]}]";
    let first = router.setup("").start();
    router.send_sampled(&first, 1);
    first.rewrite_config(&router.config(summary));
    first.ask(&["reload"]);
    let second = router.setup(summary).start();
    first.exited().assert_balanced();
    router.send(true, &[(48, 1), (34, 1000)]);
    assert_eq!(wait_for_sum(&second, "flows/#", 7000).0, 0);

    // The third run receives nothing.
    router.send_sampled(&second, 2);
    let third = router.setup(summary).start();
    second.exited().assert_balanced();
    third.wait_until("the inherited wait", |_| sum(&third, "flows/#").1 == 1);
    third.drain().assert_balanced();
    let engine = router.setup(summary).start();
    for (topics, cause) in [("flows/#", "whose rate was unknown"), ("flows/rows", "some rows of a summary include")] {
        let (code, messages) = wait_for_sum(&engine, topics, 7007);
        assert!(code == 1 && messages.contains(cause) && !messages.contains("mixes"), "{messages}");
    }
    assert_eq!(wait_for_sum(&engine, "flows/# --where sampling_rate>0", 7000).0, 0);
    wait_for_sum(&engine, "flows/# --by topic", 2 * 7007);
    engine.drain().assert_balanced();
}

#[test]
fn windows_are_partial_while_flows_wait_so_that_they_start_no_alert_on_silence() {
    let router = Router::new();
    let engine = router.setup("summaries: [{topic: rows, every: 100ms, sum: [bytes]}]").start();
    let has_row = |condition: &str| sum(&engine, &format!("rows --where {condition}")).0 > 0;
    engine.wait_until("a whole window", |_| {
        router.send(false, &[(1, 1)]);
        has_row("not(partial)")
    });
    router.send_sampled(&engine, 1);
    router.send(false, &[(1, 1_000_000)]);
    engine.wait_until("the next row", |_| has_row("bytes>=1000000"));
    assert!(has_row("bytes>=1000000&&partial"));
    engine.drain().assert_balanced();
}

#[test]
fn a_crash_repeats_no_saved_total_and_its_gap_covers_the_flows_that_waited() {
    let router = Router::new();
    let report = |total| router.send(false, &[(150, router.started_seconds), (85, total)]);
    let engine = router.setup("").start();
    router.send_sampled(&engine, 1);
    let waited = eventstream_search::time::shown(eventstream_core::runtime::clock::unix_now() + 1_000_000);
    report(100);
    engine.wait_until("the totals", |_| router.has_saved(",[100,") && router.has_saved(r#""is_busy":false"#));
    engine.kill();
    let directory = router.dir.path();
    let offline = search(&["#", "--until", &waited, "--sum", "bytes", "--directory", directory.to_str().unwrap()]);
    assert!(offline.code == Some(1) && offline.stderr.contains("crashed"), "{offline:?}");
    router.setup("").start().kill();

    let engine = router.setup("").start();
    let (_, code, messages) = sum(&engine, &format!("flows/# --until {waited}"));
    assert!(code == 1 && messages.contains("crashed"), "{messages}");
    report(130);
    assert!(!wait_for_sum(&engine, "flows/#", 130).1.contains("twice"));
    engine.kill();

    std::fs::remove_file(router.dir.path().join("flow-totals")).unwrap();
    let engine = router.setup("").start();
    report(150);
    let (code, messages) = wait_for_sum(&engine, "flows/#", 130 + 150);
    assert!(code == 1 && messages.contains("may count partly twice"), "{messages}");
    engine.drain().assert_balanced();
}

#[test]
fn a_customer_and_each_of_its_addresses_get_a_translated_download_once() {
    let router = Router::new();
    let table = router.dir.path().with_extension("csv");
    std::fs::write(&table, "network,customer\n10.0.0.0/8,Acme\n192.0.2.1/32,Acme\n").unwrap();
    let settings = format!(
        "lookup: [{{key: dst_addr, table: {}, key_columns: network}}], \
         summaries: [{{topic: hosts, every: 100ms, by: [dst_addr], sum: [bytes], both_directions: false}}]",
        table.display()
    );
    let engine = Setup::default().config(&router.config(&settings).replace("{source}", "{customer}")).start();
    for (direction, address) in [(0, [192, 0, 2, 1]), (1, [10, 0, 0, 7])] {
        router.send(false, &[(10, 1), (14, 2), (61, direction), (1, 500), (12, u32::from_be_bytes(address))]);
    }
    wait_for_sum(&engine, "hosts --where dst_addr==10.0.0.7", 500);
    let check = |place: [&str; 2]| {
        for (arguments, bytes) in [
            ("flows/#", 500),
            ("flows/Acme", 500),
            ("flows/# --by topic", 500),
            ("flows/# --by customer", 500),
            ("flows/# --where dst_addr==10.0.0.7", 500),
            ("flows/Acme --where dst_addr==192.0.2.1", 500),
            ("flows/# --by dst_addr", 1000),
        ] {
            assert_eq!(sum_in(place, arguments).0, bytes, "{arguments} {place:?}");
        }
    };
    engine.wait_until("both flows", |_| sum(&engine, "flows/# --by direction").0 == 1000);
    check(["--address", &address(&engine)]);
    engine.drain().assert_balanced();
    check(["--directory", router.dir.path().to_str().unwrap()]);
    std::fs::remove_file(table).unwrap();
}
