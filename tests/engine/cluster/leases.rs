//! A consumer group whose filter spans the replicated stream and the nodes' own ones.

use std::time::Duration;

use eventstream_support::wait;
use eventstream_tests::client::WAIT_TIMEOUT;
use eventstream_tests::engine_process::count;
use eventstream_tests::subscriber::Subscriber;
use rustix::process::{Signal, kill_process};
use serde_json::{Value, json};

use super::nodes::Cluster;
use crate::durables::publish;

fn request(filter: &str) -> Value {
    json!({"sub": 1, "filter": filter, "group": "audit", "start": "earliest"})
}

fn payloads(member: &mut Subscriber, count: usize) -> Vec<String> {
    let mut all = Vec::from_iter(member.take(1, count).into_iter().map(|it| String::from_utf8(it.payload).unwrap()));
    assert!(member.is_silent(Duration::from_millis(300)), "more than {all:?}");
    all.sort();
    all
}

/// Subscribes, and tries again like a client while a new leader is not ready.
fn join_patiently(port: u16, request: &Value) -> Subscriber {
    let mut member = Subscriber::connect(port);
    let mut join = || member.request("$esc/subscribe", request);
    assert!(wait::until(WAIT_TIMEOUT, 100, || join().inspect_err(|it| assert_eq!(it["code"], "not_leader")).is_ok()));
    member
}

#[test]
fn members_on_several_nodes_get_each_replicated_event_once_and_their_own_nodes_events() {
    let mut cluster = Cluster::of(3);
    let leader = cluster.leader();
    let [first, second] = [1, 2].map(|step| (leader + step) % 3);
    let join = |cluster: &Cluster, node| Subscriber::subscribed(cluster.engine(node).tcp_port(), request("#"));
    publish(cluster.engine(first), "orders/new", &[b"order 1"]);
    publish(cluster.engine(first), "clicks", &[b"click 1"]);
    publish(cluster.engine(second), "clicks", &[b"click 2"]);
    let mut holder = join(&cluster, first);
    assert_eq!(payloads(&mut holder, 2), ["click 1", "order 1"]);
    let mut other = join(&cluster, second);
    assert_eq!(payloads(&mut other, 1), ["click 2"]);
    for filter in ["+/new", "orders/new"] {
        let refused = Subscriber::connect(cluster.engine(leader).tcp_port()).refused(&request(filter).to_string());
        assert_eq!(refused, "group_mismatch", "{filter}");
    }

    holder.unsubscribe(1);
    publish(cluster.engine(first), "clicks", &[b"click 3"]);
    publish(cluster.engine(leader), "orders/new", &[b"order 2"]);
    assert_eq!(payloads(&mut other, 1), ["order 2"]);

    cluster.kill(second);
    publish(cluster.engine(leader), "orders/new", &[b"order 3"]);
    assert_eq!(payloads(&mut join(&cluster, first), 2), ["click 3", "order 3"]);
    cluster.drain().iter().for_each(|ended| ended.assert_balanced());
}

#[test]
fn a_group_that_fails_over_gets_all_events_of_the_new_node() {
    let mut cluster = Cluster::of(3);
    let first = cluster.leader();
    let second = (first + 1) % 3;
    let request = json!({"sub": 1, "filter": "#", "group": "audit", "start": "live"});
    publish(cluster.engine(first), "clicks", &[b"before the group"]);
    let mut member = join_patiently(cluster.engine(first).tcp_port(), &request);
    publish(cluster.engine(second), "clicks", &[b"click 1"]);
    publish(cluster.engine(first), "orders/new", &[b"order 1"]);
    assert_eq!(payloads(&mut member, 1), ["order 1"]);
    member.unsubscribe(1);
    // The node releases the position with its next renewal.
    assert!(member.is_silent(Duration::from_secs(1)));

    cluster.kill(first);
    cluster.leader();
    publish(cluster.engine(second), "orders/new", &[b"order 2"]);
    publish(cluster.engine(second), "clicks", &[b"click 2"]);
    let mut member = join_patiently(cluster.engine(second).tcp_port(), &request);
    assert_eq!(payloads(&mut member, 3), ["click 1", "click 2", "order 2"]);
    cluster.drain().iter().for_each(|ended| ended.assert_balanced());
}

#[test]
fn a_name_that_is_deleted_on_one_node_and_created_again_inherits_no_position_on_any() {
    let cluster = Cluster::of(3);
    let leader = cluster.leader();
    let [first, second] = [1, 2].map(|step| cluster.engine((leader + step) % 3));
    publish(first, "orders/new", &[b"order"]);
    publish(first, "clicks/new", &[b"click"]);
    for filter in ["#", "#", "+/new"] {
        let mut member = join_patiently(first.tcp_port(), &request(filter));
        assert_eq!(payloads(&mut member, 2), ["click", "order"], "{filter}");
        member.unsubscribe(1);
        let delete = || second.command(&["subscriptions", "delete", "audit"]).output().unwrap().status.success();
        assert!(wait::until(WAIT_TIMEOUT, 100, delete), "{filter}");
    }
    cluster.drain().iter().for_each(|ended| ended.assert_balanced());
}

#[test]
fn a_node_without_a_leader_delivers_its_own_events_and_then_sends_its_member_away() {
    let mut cluster = Cluster::of(3);
    let port = cluster.engine(0).tcp_port();
    let mut member = join_patiently(port, &request("#"));
    [1, 2].into_iter().for_each(|node| cluster.kill(node));
    publish(cluster.engine(0), "clicks", &[b"click 1"]);
    assert_eq!(payloads(&mut member, 1), ["click 1"]);
    let members = || {
        serde_json::from_str::<Value>(&cluster.engine(0).ask(&["subscriptions", "list", "--json"])).unwrap()[0]["members"].clone()
    };
    assert!(wait::until(WAIT_TIMEOUT, 200, || members() == 0));
    assert_eq!(Subscriber::connect(port).refused(&request("#").to_string()), "not_leader");

    publish(cluster.engine(0), "clicks", &[b"click 2"]);
    assert_eq!(payloads(&mut Subscriber::subscribed(port, request("#")), 1), ["click 2"]);
    cluster.kill(0);
}

#[test]
fn a_takeover_on_another_node_gets_exactly_the_unacknowledged_events() {
    let cluster = Cluster::of(3);
    let leader = cluster.leader();
    let join = |step: usize| {
        let request = json!({"sub": 1, "filter": "#", "durable": "audit", "start": "earliest", "take_over": true});
        Subscriber::subscribed(cluster.engine((leader + step) % 3).tcp_port(), request)
    };
    let mut hung = join(1);
    publish(cluster.engine(leader), "orders/new", &[[b"held".as_slice(); 150], [b"done".as_slice(); 150]].concat());
    hung.events(150);
    hung.take(1, 150);
    // The node reports the acks with its next renewal.
    assert!(hung.is_silent(Duration::from_secs(1)));
    assert_eq!(payloads(&mut join(2), 150), ["held"; 150]);
    cluster.drain().iter().for_each(|ended| ended.assert_balanced());
}

#[test]
fn a_paused_node_repeats_nothing_that_its_successor_has_delivered() {
    let cluster = Cluster::of(3);
    let join = |node| Subscriber::subscribed(cluster.engine(node).tcp_port(), request("#"));
    // First a follower is paused, and then the leader.
    for step in [1, 0] {
        let paused = (cluster.leader() + step) % 3;
        let running = (paused + 1) % 3;
        let mut holder = join(paused);
        publish(cluster.engine(paused), "orders/new", &[b"before"]);
        assert_eq!(payloads(&mut holder, 1), ["before"]);
        let mut successor = join(running);
        cluster.save_positions();
        kill_process(cluster.engine(paused).pid(), Signal::STOP).unwrap();
        std::thread::sleep(Duration::from_secs(4));
        publish(cluster.engine(running), "orders/new", &[b"meanwhile"]);
        assert_eq!(payloads(&mut successor, 1), ["meanwhile"]);
        kill_process(cluster.engine(paused).pid(), Signal::CONT).unwrap();
        assert!(holder.is_silent(Duration::from_secs(2)));
    }
    cluster.drain().iter().for_each(|ended| ended.assert_balanced());
}

#[test]
fn an_event_that_no_node_can_process_becomes_one_dead_letter() {
    let cluster = Cluster::of(3);
    let letter_count = || (0..3).map(|node| count(&cluster.engine(node).status(), "/dlq/held")).sum::<u64>();
    let request = json!({"sub": 1, "filter": "#", "group": "g", "ack_wait_ms": 300, "max_deliveries": 2});
    // On a busy machine, a new leader may respond too late. A client then tries again.
    let _members = [0, 1].map(|node| {
        let mut member = Subscriber::connect(cluster.engine(node).tcp_port());
        let mut join = || member.request("$esc/subscribe", &request);
        assert!((0..10).any(|_| join().inspect_err(|error| assert_eq!(error["code"], "not_leader")).is_ok()));
        member
    });
    publish(cluster.engine(0), "orders/new", &[b"poison"]);
    cluster.engine(0).wait_until("a dead letter", |_| letter_count() > 0);
    std::thread::sleep(Duration::from_secs(1));
    assert_eq!(letter_count(), 1);
    cluster.drain().iter().for_each(|ended| ended.assert_balanced());
}
