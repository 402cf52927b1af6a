//! Every node has each event of a replicated topic exactly once and in the same order, despite node failures.

mod chaos;
mod clients;
mod disks;
mod failovers;
mod gaps;
mod hosts;
mod isolation;
mod leases;
mod members;
mod moves;
mod names;
pub mod nodes;
mod operators;
mod partition;
mod positions;
mod recovery;
mod searches;
mod senders;
mod streams;
mod takeover;

use std::collections::BTreeSet;
use std::io::Write as _;
use std::net::UdpSocket;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use eventstream_client::Status;
use eventstream_core::frame::{FrameHeader, Priority, encode};
use eventstream_tests::acks::{Reader, frame_with_ack, wire_id};
use eventstream_tests::client::connect;
use eventstream_tests::publisher::{DUPLICATE, DURABLE, Publisher, payload_of};

use nodes::{Cluster, outcome};

const EVENTS: u64 = 3000;

/// Every node receives the same feed, as it would from senders that publish redundantly.
#[test]
fn the_same_events_from_all_nodes_are_logged_once_and_read_alike_everywhere() {
    let cluster = Cluster::of(3);
    let ports: Vec<u16> = (0..3).map(|node| cluster.engine(node).tcp_port()).collect();
    let publish = |port: u16| {
        std::thread::spawn(move || {
            let mut publisher = Publisher::new(7, u64::from(port), &["orders/a", "orders/b/c"]).limited(EVENTS);
            assert!(publisher.publish(port, &AtomicBool::new(false)));
            publisher
        })
    };
    let publishers: Vec<Publisher> =
        ports.into_iter().map(publish).collect::<Vec<_>>().into_iter().map(|thread| thread.join().unwrap()).collect();
    for publisher in &publishers {
        assert!(publisher.statuses().keys().all(|status| status & !DUPLICATE == DURABLE), "{:?}", publisher.statuses());
    }
    cluster.wait_for_all(&publishers[0].ids().collect::<Vec<_>>());
    let stream = cluster.read(0);
    stream.assert_each_once(publishers[0].ids());
    (1..3).for_each(|node| assert_eq!(cluster.read(node), stream));
    let ended = cluster.drain();
    ended.iter().for_each(|ended| ended.assert_balanced());
    let sum = |path: &str| ended.iter().map(|ended| ended.count(path)).sum::<u64>();
    assert_eq!(sum("/events/forwarded"), sum("/events/accepted"));
    assert!(sum("/events/processed/transactional") >= EVENTS);
}

#[test]
fn log_commands_do_not_import_into_the_replicated_stream() {
    let mut cluster = Cluster::of(1);
    cluster.drain_one(0).assert_balanced();
    for (arguments, code, words) in [
        (&["import", "--stream", "replicated"][..], 2, "stream replicated is replicated and does not support imports"),
        (&["import", "--stream", "other"], 0, "is not replicated"),
        (&["export", "--from", "0"], 2, "other, replicated"),
    ] {
        let (ended, text) = outcome(cluster.log_command(0, arguments));
        assert!(ended == Some(code) && text.contains(words), "{arguments:?}: {ended:?}, {text}");
    }
}

/// Encodes a frame to send as a datagram.
fn datagram(id: u64, topic: &str) -> Vec<u8> {
    let mut frame = Vec::new();
    let header = FrameHeader { id: Some(wire_id(id)), ..FrameHeader::new(Priority::Medium) };
    encode(&mut frame, &header, topic.as_bytes(), &payload_of(id));
    frame
}

#[test]
fn a_publisher_learns_that_its_event_was_dead_lettered_for_lack_of_a_quorum() {
    let mut cluster = Cluster::with(2, "drain: {timeout_ms: 3000}\n");
    cluster.kill(1);
    cluster.engine(0).wait_until("no leader", |status| status["cluster"]["leader"].is_null());
    let mut sender = connect(cluster.engine(0).tcp_port());
    sender.write_all(&frame_with_ack(Priority::Medium, Some(1), "orders/a", b".")).unwrap();
    cluster.engine(0).wait_until("the event", |status| status["ledger"]["events"]["accepted"] == 1);
    cluster.drain_one(0).assert_balanced();
    let ack = Reader::new(&sender).read(1).acks.remove(0);
    assert_eq!(
        Status::from_wire(ack.status).and_then(|status| status.reason(ack.reason)).as_deref(),
        Some("no_quorum")
    );
}

#[test]
fn a_node_without_a_majority_keeps_replicated_events_and_serves_all_others() {
    let mut cluster = Cluster::of(3);
    (1..3).for_each(|node| cluster.kill(node));
    let engine = cluster.engine(0);
    engine.wait_until("no leader", |status| status["cluster"]["leader"].is_null());
    // Send more than the node can buffer. The excess is dead-lettered immediately.
    let count = 60_000;
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    for id in 0..count {
        socket.send_to(&datagram(id, "orders/a"), ("127.0.0.1", engine.udp_port())).unwrap();
        if id % 64 == 0 {
            std::thread::sleep(Duration::from_micros(500));
        }
    }
    let mut waiting = connect(engine.tcp_port());
    waiting.write_all(&frame_with_ack(Priority::Medium, Some(count), "orders/a", &payload_of(count))).unwrap();
    let mut others = connect(engine.tcp_port());
    let mut reader = Reader::new(&others);
    for priority in [Priority::High, Priority::Medium, Priority::Batch] {
        others.write_all(&frame_with_ack(priority, None, "local", b".")).unwrap();
        assert_eq!(reader.read(1).acks[0].status, DURABLE);
    }
    let ended = cluster.drain_one(0);
    ended.assert_balanced();
    let received = ended.count("/datagrams/socket_received");
    let letters = ended.count("/events/dead_lettered/no_quorum");
    assert!(letters >= received && letters <= received + 1, "{letters} of {received}");
    assert_eq!(ended.count("/events/accepted"), letters + 3);

    (0..3).for_each(|node| cluster.start(node));
    cluster.leader();
    cluster.engine(0).ask(&["dlq", "replay", "--reason", "no_quorum"]);
    cluster.engine(0).wait_until("the replay", |status| status["cluster"]["next_offset"].as_u64() >= Some(letters));
    cluster.wait_until_equal();
    let ids = cluster.read(1).ids;
    assert_eq!(ids.len() as u64, letters);
    assert_eq!(ids.into_iter().collect::<BTreeSet<_>>().len() as u64, letters, "an event is duplicated");
    cluster.drain().iter().for_each(|ended| ended.assert_balanced());
}

/// The leader appends the events, loses its quorum, and commits them in a later term, in which it also resends them.
#[test]
fn events_without_ids_are_logged_once_although_their_leader_steps_down() {
    let mut cluster = Cluster::of(2);
    let leader = cluster.leader();
    // The leader admits events once it has applied its first entry, which follows the bootstrap's entry 1.
    cluster.engine(leader).wait_until("the leader's first entry", |status| {
        let node = &status["cluster"];
        node["applied_entry"] == node["last_entry"] && node["last_entry"] != 1
    });
    let mut sender = connect(cluster.engine(leader).tcp_port());
    let frame =
        |number: u64| frame_with_ack(Priority::Medium, number.is_multiple_of(3).then_some(number), "orders/a", b".");
    cluster.kill(1 - leader);
    sender.write_all(&(1..=100).flat_map(frame).collect::<Vec<_>>()).unwrap();
    cluster.engine(leader).wait_until("no leader", |status| status["cluster"]["role"] != "leader");
    cluster.start(1 - leader);
    assert!(Reader::new(&sender).read(100).acks.iter().all(|ack| ack.status & !DUPLICATE == DURABLE));
    let engine = cluster.engine(leader);
    engine.wait_until("equal logs", |_| outcome(engine.command(&["cluster", "verify"])).0 == Some(0));
    let exited = cluster.drain_one(leader);
    exited.assert_balanced();
    assert_eq!(exited.count("/events/forwarded"), 100);
    let (_, text) = outcome(cluster.log_command(leader, &["export", "--stream", "replicated"]));
    assert_eq!(text.matches("orders/a").count(), 100);
}
