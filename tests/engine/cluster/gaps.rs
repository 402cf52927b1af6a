//! A cluster gives one answer about the numbered frames that are missing.

use std::net::{Ipv4Addr, UdpSocket};
use std::process::Command;

use eventstream_core::dedup::EventId;
use eventstream_core::frame::{FrameHeader, Priority, encode};
use eventstream_tests::binaries;
use eventstream_tests::engine_process::{Engine, finding};

use super::nodes::{Cluster, outcome};

const TOPIC: &str = "orders/truck";

fn send(engine: &Engine, topic: &str, producer: u64, payload: &str, numbers: impl IntoIterator<Item = u64>) {
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    for number in numbers {
        let header =
            FrameHeader { id: Some(EventId::from_parts(producer, number).0), ..FrameHeader::new(Priority::Medium) };
        let mut frame = Vec::new();
        encode(&mut frame, &header, topic.as_bytes(), payload.as_bytes());
        socket.send_to(&frame, (Ipv4Addr::LOCALHOST, engine.udp_port())).unwrap();
    }
}

fn wait_for_stored(engine: &Engine, wanted: u64) {
    engine.wait_until("the readings", |report| report["cluster"]["next_offset"] == wanted);
}

/// Returns the sorted payloads of the gap events on all nodes.
fn events(cluster: &Cluster) -> Vec<String> {
    let search = |node| {
        let mut command = Command::new(binaries::engine());
        command.args(["search", "gaps/#", "--payload", "--directory"]).arg(cluster.directory(node));
        outcome(command).1
    };
    let text: String = (0..3).map(search).collect();
    let mut lines = Vec::from_iter(text.lines().filter(|line| line.starts_with('{')).map(str::to_owned));
    lines.sort();
    lines
}

#[test]
fn a_reading_is_missing_once_and_only_if_no_node_has_stored_it() {
    let mut cluster = Cluster::with(3, "gap_tracking: {enabled: true}\n");
    let leader = cluster.leader();
    let [second, third] = [1, 2].map(|step| (leader + step) % 3);
    // Each node misses its own reading, and all miss number 8.
    for node in 0..3 {
        send(cluster.engine(node), TOPIC, 1, "cold", (0..10).filter(|number| ![2 + node as u64, 8].contains(number)));
    }
    // The leader sees only the even numbers of this counter.
    (0..10).for_each(|number| send(cluster.engine(second), [TOPIC, "local"][number as usize % 2], 2, "", [number]));
    for node in 0..3 {
        let report = cluster.engine(node).wait_until("the gap", |report| finding(report, "messages_missing").is_some());
        assert_eq!(report["counters"]["gap_missing"], 1);
        assert!(finding(&report, "path_losing").is_some(), "{report}");
    }
    cluster.engine(leader).wait_until("the gap's event", |_| !events(&cluster).is_empty());

    cluster.kill(leader);
    send(cluster.engine(third), TOPIC, 1, "cold", 20..22);
    wait_for_stored(cluster.engine(third), 9 + 5 + 2);
    send(cluster.engine(third), TOPIC, 1, "warm", 0..3);
    wait_for_stored(cluster.engine(third), 9 + 5 + 2 + 3);
    send(cluster.engine(second), TOPIC, 1, "warm", 0..4);
    wait_for_stored(cluster.engine(third), 9 + 5 + 2 + 4);
    for node in [second, third] {
        cluster.engine(node).wait_until("the failover's gap", |report| report["counters"]["gap_missing"] == 11);
    }
    cluster.engine(third).wait_until("both events", |_| events(&cluster).len() >= 2);
    let event = |first, last| {
        format!(r#"{{"first":{first},"last":{last},"missing":{},"producer":1,"topic":"{TOPIC}"}}"#, last + 1 - first)
    };
    assert_eq!(events(&cluster), [event(10, 19), event(8, 8)]);
    cluster.drain();
}
