//! Runs a fleet of sensors against the shortest configuration.

use std::collections::BTreeSet;
use std::io::Write as _;
use std::net::UdpSocket;
use std::time::Duration;

use eventstream_core::frame::{FrameHeader, Priority, encode};
use eventstream_tests::acks::wire_id;
use eventstream_tests::client::connect;
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::{Engine, Setup, count};
use eventstream_tests::subscriber::Subscriber;
use serde_json::json;

use crate::link::{ENGINE, Link, with_host};

const SENSORS: u64 = 2000;
/// Number of sensors that send at once. The last of them uses TCP.
const GROUP: u64 = 100;
const EVENTS_PER_SENSOR: u64 = Priority::ALL.len() as u64;

/// Returns one frame for each priority. Every sensor counts its ids from 0.
fn frames(sensor: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    for (number, priority) in (0..).zip(Priority::ALL) {
        let header = FrameHeader { id: Some(wire_id(number)), ..FrameHeader::new(priority) };
        let payload = (sensor * EVENTS_PER_SENSOR + number).to_be_bytes();
        encode(&mut bytes, &header, format!("sensor/{sensor}").as_bytes(), &payload);
    }
    bytes
}

/// Sends every event twice.
fn send(link: &Link, engine: &Engine) {
    let port = engine.udp_port();
    for end in (1..=SENSORS / GROUP).map(|group| group * GROUP) {
        link.at_sender(move || {
            for sensor in end - GROUP..end - 1 {
                let socket = UdpSocket::bind("198.18.0.2:0").unwrap();
                (0..2).for_each(|_| _ = socket.send_to(&frames(sensor), ("198.18.0.1", port)).unwrap());
            }
        });
        connect(engine.tcp_port()).write_all(&frames(end - 1).repeat(2)).unwrap();
        engine.wait_until("the events", |status| count(status, "/events/accepted") == 2 * end * EVENTS_PER_SENSOR);
    }
}

#[test]
fn a_group_gets_each_event_of_a_fleet_once_on_one_node_and_on_three() {
    with_host("a_group_gets_each_event_of_a_fleet_once_on_one_node_and_on_three", 1, |link| {
        link.complete_checksums();
        let nodes = Vec::from_iter((1..=3).map(|id| json!({"id": id, "address": format!("127.0.0.1:740{id}")})));
        for node_count in [1, 3] {
            let dirs = Vec::from_iter((0..node_count).map(|_| DataDir::new()));
            let start = |(id, dir): (u64, &DataDir)| {
                let cluster = json!({"topics": ["sensor/#"], "node": id, "nodes": nodes});
                let cluster = if node_count > 1 { format!("cluster: {cluster}\n") } else { String::new() };
                let setup = Setup::default().config(&(dir.storage("") + &cluster));
                if id == 1 { setup.interface(ENGINE).listen("udp_address: '::'") } else { setup }.start()
            };
            let engines = Vec::from_iter((1..).zip(&dirs).map(start));
            for engine in engines.iter().filter(|_| node_count > 1) {
                engine.wait_until("a leader", |status| status["cluster"]["leader"].is_u64());
            }
            send(&link, &engines[0]);

            let request = json!({"sub": 1, "filter": "#", "group": "fleet", "start": "earliest"});
            let mut member = Subscriber::subscribed(engines[0].tcp_port(), request);
            let events = member.take(1, (SENSORS * EVENTS_PER_SENSOR) as usize);
            let numbers = BTreeSet::from_iter(events.iter().map(|event| event.number()));
            assert!(
                numbers.into_iter().eq(0..SENSORS * EVENTS_PER_SENSOR) && member.is_silent(Duration::from_millis(300))
            );
            drop(member);
            let ended = Vec::from_iter(engines.into_iter().map(Engine::drain));
            ended.iter().for_each(|ended| ended.assert_balanced());
            assert_eq!(ended[0].count("/datagrams/steered"), 2 * (SENSORS - SENSORS / GROUP));
        }
    });
}
