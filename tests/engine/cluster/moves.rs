//! A consumer group follows its topics into the replicated stream, and out of it.

use std::time::Duration;

use eventstream_client::{Delivery, Message, Publisher, Start, Status, Subscriber, Subscription};

use super::nodes::{Cluster, outcome};
use crate::durables::publish;

fn change_topics(cluster: &mut Cluster, from: &str, to: &str) {
    cluster.drain_one(0).assert_balanced();
    cluster.reconfigure(0, from, to);
    cluster.start(0);
    cluster.leader();
}

/// Checks what a replay from node 0 and a new group receive. The group also visits the leader.
fn expect_history(cluster: &Cluster, group: &str, replayed: &[&str], delivered: &[&str]) {
    let addresses = [0, 1, 2].map(|node| format!("127.0.0.1:{}", cluster.engine(node).tcp_port())).join(",");
    let replay = || Subscription::new("old").start(Start::Earliest);
    for (subscription, acks, payloads) in [(replay(), false, replayed), (replay().group(group), true, delivered)] {
        let mut reader = Subscriber::new(&addresses, subscription).unwrap();
        for payload in payloads {
            let event = loop {
                if let Delivery::Event(event) = reader.next_within(Duration::from_secs(30)).unwrap().expect(payload) {
                    break event;
                }
            };
            assert_eq!(event.payload, payload.as_bytes(), "{group}, {acks}");
            assert!(!acks || reader.done(&[&event]).is_ok());
        }
    }
}

fn expect(cluster: &Cluster, payloads: &[&str]) {
    let address = format!("127.0.0.1:{}", cluster.engine(0).tcp_port());
    let mut member = Subscriber::new(&address, Subscription::new("pay").group("billing")).unwrap();
    for payload in payloads {
        let Ok(Some(Delivery::Event(event))) = member.next_within(Duration::from_secs(30)) else {
            panic!("no {payload}")
        };
        assert_eq!(event.payload, payload.as_bytes());
        member.done(&[&event]).unwrap();
    }
    let engine = cluster.engine(0);
    engine.wait_until("the acks", |_| {
        let listed: Vec<serde_json::Value> =
            serde_json::from_str(&engine.ask(&["subscriptions", "list", "--json"])).unwrap();
        let listed = Vec::from_iter(listed.iter().filter(|name| name["name"] == "billing"));
        matches!(&listed[..], [only] if only["lag"] == 0)
    });
}

#[test]
fn a_group_receives_its_backlog_first_when_replication_starts_and_stops() {
    let mut cluster = Cluster::of(1);
    expect(&cluster, &[]);
    for (from, to, [old, new]) in [("'orders/#'", "'pay'", ["a", "b"]), ("'pay'", "'orders/#'", ["c", "d"])] {
        publish(cluster.engine(0), "pay", &[old.as_bytes()]);
        change_topics(&mut cluster, from, to);
        publish(cluster.engine(0), "pay", &[new.as_bytes()]);
        expect(&cluster, &[old, new]);
    }
    cluster.drain_one(0).assert_balanced();
}

#[test]
fn a_node_that_does_not_lead_keeps_positions_and_history_when_replication_starts_and_stops() {
    let mut cluster = Cluster::of(3);
    let change = |cluster: &mut Cluster, from: &str, to: &str, leader: usize| {
        (0..3).for_each(|node| _ = cluster.drain_one(node));
        (0..3).for_each(|node| cluster.reconfigure(node, from, to));
        (0..3).for_each(|node| cluster.start(node));
        cluster.leader();
        cluster.transfer_leadership_to(leader);
    };
    publish(cluster.engine(0), "old", &[b"1"]);
    publish(cluster.engine(1), "old", &[b"on another node"]);
    change(&mut cluster, "'orders/#'", "'pay', 'old'", 1);
    assert!(cluster.engine(0).wait_for_log("deduplication starts over", Duration::from_secs(30)).is_some());
    publish(cluster.engine(1), "old", &[b"2"]);
    expect_history(&cluster, "replicated", &["1", "2"], &["1", "on another node", "2"]);
    cluster.transfer_leadership_to(0);
    expect(&cluster, &[]);
    publish(cluster.engine(0), "pay", &["a".as_bytes()]);
    change(&mut cluster, "'pay', 'old'", "'orders/#'", 1);
    publish(cluster.engine(0), "old", &[b"3"]);
    publish(cluster.engine(0), "pay", &["b".as_bytes()]);
    cluster.wait_until_caught_up();
    expect(&cluster, &["a", "b"]);
    expect_history(&cluster, "local", &["1", "2", "3"], &["1", "2", "3"]);
}

#[test]
fn a_rolling_restart_gives_replicated_topics_a_stream_of_their_own() {
    let mut cluster = Cluster::of(3);
    let member = |cluster: &Cluster, filter: &str, group: &str| {
        let addresses = [0, 1, 2].map(|node| format!("127.0.0.1:{}", cluster.engine(node).tcp_port())).join(",");
        Subscriber::new(&addresses, Subscription::new(filter).group(group).start(Start::Earliest)).unwrap()
    };
    // Returns the payloads, and the offsets without their tags.
    let take = |mut member: Subscriber, count: usize| {
        let mut events = Vec::new();
        while events.len() < count {
            if let Delivery::Event(event) = member.next_within(Duration::from_secs(30)).unwrap().expect("an event") {
                member.done(&[&event]).unwrap();
                events.push(format!("{}@{}", String::from_utf8_lossy(&event.payload), event.offset.unwrap() as u32));
            }
        }
        drop(member);
        events
    };
    publish(cluster.engine(0), "orders/paid", &[b"a"]);
    assert_eq!(take(member(&cluster, "orders/paid", "old"), 1), ["a@0"]);
    for (node, payload) in [b"b", b"c", b"d"].into_iter().enumerate() {
        publish(cluster.engine(0), "orders/paid", &[payload]);
        cluster.drain_one(node).assert_balanced();
        let stream = "streams: [{name: paid, topics: [orders/paid], retention_age_ms: 90d}], segment_bytes";
        cluster.reconfigure(node, "segment_bytes", stream);
        cluster.start(node);
        cluster.wait_until_caught_up();
    }
    assert!(cluster.engine(2).wait_for_log("the same replicated streams", Duration::from_secs(30)).is_some());
    publish(cluster.engine(1), "orders/paid", &[b"e", b"f"]);
    publish(cluster.engine(2), "orders/open", &[b"x"]);
    assert_eq!(take(member(&cluster, "orders/paid", "old"), 4), ["b@1", "c@2", "d@3", "e@0"]);
    cluster.transfer_leadership_to((cluster.leader() + 1) % 3);
    assert_eq!(take(member(&cluster, "orders/paid", "old"), 1), ["f@1"]);
    assert_eq!(take(member(&cluster, "orders/paid", "new"), 6), ["a@0", "b@1", "c@2", "d@3", "e@0", "f@1"]);
    assert_eq!(take(member(&cluster, "orders/#", "all"), 7).len(), 7);
    (0..3).for_each(|node| cluster.drain_one(node).assert_balanced());
    let (_, text) = outcome(cluster.log_command(0, &["export", "--stream", "paid"]));
    assert_eq!(text.lines().count(), 2, "{text}");
}

#[test]
fn without_topics_a_cluster_stores_all_but_the_realtime_ones() {
    let mut cluster = Cluster::with(2, "topics: [{name: 'live/#', class: realtime}]\n");
    (0..2).for_each(|node| cluster.drain_one(node).assert_balanced());
    (0..2).for_each(|node| cluster.reconfigure(node, "topics: ['orders/#'], ", ""));
    (0..2).for_each(|node| cluster.start(node));
    let publisher = Publisher::new(&format!("127.0.0.1:{}", cluster.engine(0).tcp_port())).unwrap();
    let status = |topic| publisher.publish(Message::new(topic, "")).unwrap().wait().unwrap().status;
    assert_eq!([status("live/a"), status("any")], [Status::Processed, Status::Durable]);
    cluster.wait_until_caught_up();
    (0..2).for_each(|node| cluster.drain_one(node).assert_balanced());
    let (_, text) = outcome(cluster.log_command(1, &["export", "--stream", "replicated"]));
    assert!(text.lines().count() == 1 && text.contains("any"), "{text}");
}
