//! Tests the engine process with two interfaces in `xdp.interface`.

use std::net::UdpSocket;
use std::time::Duration;

use eventstream_tests::engine_process::{Engine, Setup, count};
use eventstream_tests::subscriber::Subscriber;
use serde_json::Value;

use crate::link::{Link, ip};
use crate::two_links::{BOTH_INTERFACES, LINE_A, LINE_B, Line, with_two_links};

const PORT: u16 = 30_001;
const GROUP: &str = "239.0.0.1";
const CONFIG: &str = "
xdp: {frames: 2048}
inputs:
  - {udp_port: 30001, format: datagram, topic: a, multicast_groups: [239.0.0.1], multicast_interface: engine}
  - {udp_port: 30001, format: datagram, topic: b, multicast_groups: [239.0.0.1], multicast_interface: engine-b}
  - {udp_port: 30001, format: datagram, topic: unicast}
";

/// A flow whose payload is the topic on which it must arrive.
struct Flow {
    socket: UdpSocket,
    to: &'static str,
    topic: &'static str,
}

fn flows_on(link: &Link, line: Line, topic: &'static str) -> [Flow; 2] {
    [(GROUP, topic), (line.engine_address, "unicast")].map(|(to, topic)| Flow { socket: line.socket(link), to, topic })
}

/// Sends one datagram in each flow, and returns their number.
fn send(flows: &[Flow]) -> u64 {
    flows.iter().for_each(|flow| _ = flow.socket.send_to(flow.topic.as_bytes(), (flow.to, PORT)).unwrap());
    flows.len() as u64
}

fn wait_for_events(engine: &Engine, expected_count: u64) -> Value {
    engine.wait_until(&format!("{expected_count} events"), |report| count(report, "/events/accepted") == expected_count)
}

/// Checks that each flow arrives through AF_XDP, on its own topic. Returns the number of datagrams sent.
fn check_steered(engine: &Engine, flows: &[Flow], accepted_count: u64) -> u64 {
    let consumed_count = count(&wait_for_events(engine, accepted_count), "/datagrams/consumed");
    let mut subscriber = Subscriber::connect(engine.tcp_port());
    subscriber.subscribe(r##"{"sub":1,"filter":"#"}"##);
    let sent_count = send(flows);
    for event in subscriber.events(flows.len()) {
        assert_eq!(String::from_utf8_lossy(&event.payload), event.topic);
    }
    let report = wait_for_events(engine, accepted_count + sent_count);
    assert_eq!(count(&report, "/datagrams/consumed"), consumed_count + sent_count);
    sent_count
}

/// Starts the `next` engine while all flows are sending. Returns it, and the number of events that are left for it.
fn take_over(running: Engine, next: &Setup, flows: &[Flow], accepted_count: u64) -> (Engine, u64) {
    let starting = next.launch();
    let (next, sent_count) = std::thread::scope(|scope| {
        let ready = scope.spawn(|| starting.ready());
        let mut sent_count = 0;
        while !ready.is_finished() {
            sent_count += send(flows);
            std::thread::sleep(Duration::from_millis(2));
        }
        (ready.join().unwrap(), sent_count)
    });
    let exited = running.exited();
    exited.assert_balanced();
    assert_eq!(exited.count("/datagrams/refused"), 0);
    (next, accepted_count + sent_count - exited.processed())
}

/// Returns the values of `keys` for each item of a list in a report.
fn rows(list: &Value, keys: &[&str]) -> Vec<String> {
    let row = |item: &Value| Vec::from_iter(keys.iter().map(|key| item[key].as_str().unwrap())).join(" ");
    list.as_array().unwrap().iter().map(row).collect()
}

#[test]
fn two_interfaces_lose_nothing_in_takeovers_and_outlast_each_other() {
    with_two_links("two_interfaces_lose_nothing_in_takeovers_and_outlast_each_other", 2, |link| {
        let directory = tempfile::tempdir().unwrap();
        let setup = Setup::default().listen("udp_address: '::'").config(CONFIG);
        let setup = setup.taking_over(&directory.path().join("control.sock"));
        let both = setup.clone().interface(BOTH_INTERFACES).udp_port(8082);
        let only_b = setup.interface(LINE_B.interface).udp_port(8082);
        let flows = Vec::from_iter(flows_on(link, LINE_A, "a").into_iter().chain(flows_on(link, LINE_B, "b")));

        // These takeovers keep both interfaces, drop one, and add it again.
        let mut engine = both.start();
        let mut expected_count = check_steered(&engine, &flows, 0);
        for (next, steered) in [(&both, &flows[..]), (&only_b, &flows[2..]), (&both, &flows[..])] {
            (engine, expected_count) = take_over(engine, next, &flows, expected_count);
            expected_count += check_steered(&engine, steered, expected_count);
        }
        let report = engine.status();
        assert_eq!(
            rows(&report["queues"], &["iface", "agent", "mode"]),
            ["engine xdp-0", "engine xdp-1", "engine-b xdp-1000", "engine-b xdp-1001"]
                .map(|queue| format!("{queue} xdp-native-copy"))
        );
        assert_eq!(rows(&report["nic_drops"], &["interface"]), ["engine", "engine-b"]);

        ip("link delete engine").unwrap();
        engine.wait_until("a finding that names the deleted interface", |report| {
            rows(&report["findings"], &["title"]).iter().any(|title| title == "Interface engine does not exist")
        });
        expected_count += check_steered(&engine, &flows[2..], expected_count);
        let exited = engine.drain();
        exited.assert_balanced();
        assert_eq!(exited.processed(), expected_count);
    });
}
