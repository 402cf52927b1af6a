//! Tests the Rust client's failover between nodes that freeze, lag or lose their leader.

use std::time::Duration;

use eventstream_client::{Delivery, Event, Message, Publisher, Start, Status, Subscriber, Subscription};
use eventstream_tests::subscriber::{self, Incoming};
use rustix::process::{Signal, kill_process};
use serde_json::json;

use super::nodes::{Cluster, outcome};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the addresses of all three nodes, starting with the given node.
fn addresses(cluster: &Cluster, first: usize) -> String {
    let address = |node: usize| format!("127.0.0.1:{}", cluster.engine(node % 3).tcp_port());
    (first..first + 3).map(address).collect::<Vec<_>>().join(",")
}

fn publish(publisher: &Publisher, topic: &str, payload: &str) {
    let ack = publisher.publish(Message::new(topic, payload)).unwrap().wait_for(TIMEOUT).expect("an ack in time");
    assert_eq!(ack.unwrap().status, Status::Durable);
}

fn next(subscriber: &mut Subscriber) -> Delivery {
    subscriber.next_within(TIMEOUT).unwrap().expect("a delivery in time")
}

fn expect(subscriber: &mut Subscriber, payload: &str) -> Event {
    match next(subscriber) {
        Delivery::Event(event) if event.payload == payload.as_bytes() && event.node == 0 => event,
        other => panic!("expected {payload}, got {other:?}"),
    }
}

fn from_earliest(filter: &str) -> Subscription {
    Subscription::new(filter).start(Start::Earliest)
}

#[test]
fn clients_leave_a_frozen_leader_and_resume_where_they_were() {
    let cluster = Cluster::of(3);
    let frozen = cluster.leader();
    let all = addresses(&cluster, frozen);
    let publisher = Publisher::new(&all).unwrap();
    let mut group = Subscriber::new(&all, from_earliest("orders/#").group("billing")).unwrap();
    let mut orders = Subscriber::new(&all, from_earliest("orders/#")).unwrap();
    let mut everything = Subscriber::new(&all, from_earliest("#")).unwrap();
    for (topic, payload) in [("local/a", "local"), ("orders/new", "before")] {
        publish(&publisher, topic, payload);
        expect(&mut everything, payload);
    }
    expect(&mut orders, "before");
    let in_progress = expect(&mut group, "before");
    // This subscriber has received nothing by the time its node freezes.
    let mut idle = Subscriber::new(&all, Subscription::new("orders/#").stream("replicated")).unwrap();
    cluster.wait_until_caught_up();

    kill_process(cluster.engine(frozen).pid(), Signal::STOP).unwrap();
    // The signal takes effect later, and a thread that still runs would read the next event.
    rustix::process::waitpid(Some(cluster.engine(frozen).pid()), rustix::process::WaitOptions::UNTRACED).unwrap();
    group.done(&[&in_progress]).unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| expect(&mut group, "after"));
        scope.spawn(|| expect(&mut orders, "after"));
        scope.spawn(|| expect(&mut idle, "after"));
        scope.spawn(|| {
            assert_eq!(
                next(&mut everything),
                Delivery::Reconnected { is_truncated: false },
                "the subscriber lost access to a local stream"
            );
            expect(&mut everything, "after")
        });
        publish(&publisher, "orders/new", "after");
    });

    // The event is still in the frozen node's socket. Reading it after the deduplication window would log it again.
    kill_process(cluster.engine(frozen).pid(), Signal::CONT).unwrap();
    cluster.wait_for_all(&[0, 1]);
    drop((publisher, group, orders, everything, idle));
    let ended = cluster.drain();
    ended.iter().for_each(|ended| ended.assert_balanced());
    assert_eq!(ended[frozen].count("/events/accepted"), 2);
}

#[test]
fn a_leaderless_node_reports_unavailability_and_never_rewinds_readers() {
    let mut cluster = Cluster::of(3);
    (1..3).for_each(|node| cluster.kill(node));
    let engine = cluster.engine(0);
    engine.wait_until("no leader", |status| status["cluster"]["leader"].is_null());
    let mut client = subscriber::Subscriber::connect(engine.tcp_port());
    let resume = json!({"sub": 1, "filter": "orders/#", "start": "earliest", "resume": {"replicated": [1, 5]}});
    let start = json!({"sub": 1, "filter": "orders/#", "start": {"stream": "replicated", "epoch": 1, "offset": 5}});
    for request in [resume, start] {
        assert_eq!(client.refused(&request.to_string()), "not_leader");
    }

    client.ask("$esc/hello", r#"{"version": 1, "features": ["heartbeat"]}"#);
    assert!(matches!(client.receive(), Some(Incoming::Control(topic, _)) if topic == "$esc/ok"));
    let unavailable = Incoming::Control("$esc/heartbeat".into(), json!({"unavailable": true}));
    while client.receive().expect("an open connection") != unavailable {}
    engine.set_state("paused");
    client.read_until_idle(Duration::from_millis(10));
    assert_eq!(client.receive(), Some(unavailable), "a paused engine is alive");
    cluster.drain().iter().for_each(|ended| ended.assert_balanced());
}

#[test]
fn a_dead_letter_returns_only_to_its_group_after_a_leader_change() {
    let cluster = Cluster::of(3);
    let all = addresses(&cluster, 0);
    let join = |name| Subscriber::new(&all, from_earliest("orders/#").group(name)).unwrap();
    publish(&Publisher::new(&all).unwrap(), "orders/new", "order");
    for name in ["billing", "deleted"] {
        let mut group = join(name);
        let order = expect(&mut group, "order");
        group.reject(&order, "the card service is down").unwrap();
    }
    let held = |node| cluster.engine(node).ask(&["dlq", "list", "--json"]).lines().count();
    let listed = || cluster.at_leader(|leader| leader.ask(&["subscriptions", "list", "--json"]));
    cluster.engine(0).wait_until("two dead letters", |_| listed().matches("\"lag\": 0").count() == 2);
    // Deleting a group also saves the positions of the others.
    cluster.at_leader(|leader| leader.ask(&["subscriptions", "delete", "deleted"]));
    let holders: Vec<usize> = (0..3).filter(|node| held(*node) > 0).collect();
    cluster.transfer_leadership_to((holders[0] + 1) % 3);

    let codes = Vec::from_iter(holders.iter().map(|node| outcome(cluster.engine(*node).command(&["dlq", "replay"])).0));
    assert!(codes.contains(&Some(1)), "a dead letter that stays must fail the replay: {codes:?}");
    assert_eq!(expect(&mut join("billing"), "order").offset, Some(0));
    assert_eq!((0..3).map(held).sum::<usize>(), 1, "the dead letter of the deleted group stays");
    let ended = cluster.drain();
    ended.iter().for_each(|ended| ended.assert_balanced());
    assert_eq!(
        ended.iter().map(|ended| ended.count("/events/replayed")).sum::<u64>(),
        0,
        "nothing was published again"
    );
}
