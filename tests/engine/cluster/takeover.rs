//! A takeover on a cluster node loses none of the datagrams that are sent to it.

use std::net::UdpSocket;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use eventstream_core::frame::{FrameHeader, Priority, encode};
use eventstream_tests::acks::wire_id;
use eventstream_tests::client::event;
use eventstream_tests::engine_process::count;
use eventstream_tests::publisher::payload_of;

use super::nodes::Cluster;
use super::recovery::publish;

#[test]
fn a_takeover_on_the_leader_and_on_a_follower_loses_no_datagram() {
    let mut cluster = Cluster::of(3);
    let node = cluster.leader();
    let (port, is_done) = (cluster.engine(node).udp_port(), AtomicBool::new(false));
    let ids: Vec<u64> = std::thread::scope(|scope| {
        let sender = scope.spawn(|| {
            let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
            let send = |id: &u64| {
                let (mut frame, header) = (Vec::new(), FrameHeader::new(Priority::Medium));
                encode(&mut frame, &FrameHeader { id: Some(wire_id(*id)), ..header }, b"orders/new", &payload_of(*id));
                socket.send_to(&frame, ("127.0.0.1", port)).unwrap();
                std::thread::sleep(Duration::from_millis(2));
            };
            (1..30_000).take_while(|_| !is_done.load(Ordering::Relaxed)).inspect(send).collect()
        });
        // The first takeover moves the leadership to another node.
        for _ in 0..2 {
            cluster.take_over(node).assert_balanced();
            cluster.wait_for_member(node);
        }
        is_done.store(true, Ordering::Relaxed);
        sender.join().unwrap()
    });
    cluster.wait_for_all(&ids);
    cluster.read(node).assert_each_once(ids);
    cluster.drain().iter().for_each(|exited| exited.assert_balanced());
}

#[test]
fn the_window_changes_one_node_at_a_time_but_the_topics_do_not() {
    let mut cluster = Cluster::with(3, "dedup: {window_ms: 60000}\n");
    assert_eq!(publish(cluster.engine(0), 0..10), 0);
    for node in 0..3 {
        cluster.reconfigure(node, "window_ms: 60000", "window_ms: 70000");
        cluster.take_over(node).assert_balanced();
        assert_eq!(publish(cluster.engine(node), 0..11 + node as u64), 10 + node, "duplicates");
    }
    let node = cluster.leader();
    cluster.reconfigure(node, "orders/#", "sales/#");
    let message = cluster.refused_takeover(node);
    assert!(message.contains("cluster.topics") && message.contains("the cluster runs with `orders/#"), "{message}");
    cluster.drain().iter().for_each(|exited| exited.assert_balanced());
}

#[test]
fn a_takeover_is_refused_while_events_wait_for_a_quorum() {
    let mut cluster = Cluster::of(3);
    let node = cluster.leader();
    let others = [(node + 1) % 3, (node + 2) % 3];
    others.into_iter().for_each(|other| cluster.kill(other));
    let frame = event(Priority::Medium, "orders/new", b"x");
    UdpSocket::bind("127.0.0.1:0").unwrap().send_to(&frame, ("127.0.0.1", cluster.engine(node).udp_port())).unwrap();
    cluster.engine(node).wait_until("the loss of the quorum", |report| !report["cluster"]["leader"].is_u64());
    let message = cluster.refused_takeover(node);
    assert!(message.contains("wait for a quorum"), "{message}");
    others.into_iter().for_each(|other| cluster.start(other));
    cluster.engine(node).wait_until("the commit", |report| count(report, "/events/forwarded") == 1);
}
