//! Durable subscriptions and consumer groups on the replicated stream. The leader serves them, and clients locate it.

use std::collections::HashSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{JoinHandle, sleep, spawn};
use std::time::Duration;

use eventstream_client::{Delivery, Start, Subscriber, Subscription};
use eventstream_support::wait;
use serde_json::Value;

use super::nodes::{Cluster, outcome};
use super::senders::Senders;

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval at which subscription positions are written to the log.
const SAVED_WITHIN: Duration = Duration::from_millis(500);

/// A consumer group whose members acknowledge each event immediately.
struct Group {
    stop: Arc<AtomicBool>,
    /// Sequence numbers of the events that at least one member has received.
    had: Arc<Mutex<HashSet<u64>>>,
    members: Vec<JoinHandle<()>>,
}

impl Group {
    fn join(addresses: &str, members: usize) -> Self {
        let (stop, had) = (Arc::new(AtomicBool::new(false)), Arc::<Mutex<HashSet<u64>>>::default());
        let member = |_| {
            let (stop, had) = (stop.clone(), had.clone());
            let subscription = Subscription::new("orders/#").group("billing").start(Start::Earliest);
            let mut subscriber = Subscriber::new(addresses, subscription).expect("the leader serves the group");
            let log = subscriber.log();
            assert!(log.is_some());
            spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    let delivery = subscriber.next_within(Duration::from_millis(100)).expect("one of the nodes leads");
                    if let Some(Delivery::Event(event)) = delivery {
                        // The log ID is part of each event's key, so it must not change.
                        assert_eq!(subscriber.log(), log, "nodes report different log IDs");
                        let number = u64::from_be_bytes(*event.payload.first_chunk().expect("a number"));
                        had.lock().unwrap().insert(number);
                        subscriber.done(&[&event]).expect("the event has an offset");
                    }
                }
            })
        };
        let members = (0..members).map(member).collect();
        Self { stop, had, members }
    }

    fn wait_for(&self, count: usize) {
        let is_done = wait::until(WAIT_TIMEOUT, 20, || self.had.lock().unwrap().len() >= count);
        assert!(is_done, "{} of {count}", self.had.lock().unwrap().len());
    }

    fn leave(self) -> HashSet<u64> {
        self.stop.store(true, Ordering::Relaxed);
        self.members.into_iter().for_each(|member| member.join().expect("the member does not panic"));
        Arc::into_inner(self.had).expect("all members have exited").into_inner().unwrap()
    }
}

/// Returns the subscriptions that the leader lists.
fn listed(cluster: &Cluster) -> Vec<Value> {
    let text = cluster.at_leader(|leader| leader.ask(&["subscriptions", "list", "--json"]));
    serde_json::from_str(&text).expect("a list")
}

/// Waits until the leader reports zero for the given field of the group.
fn wait_for_zero(cluster: &Cluster, field: &str) {
    assert!(wait::until(WAIT_TIMEOUT, 50, || listed(cluster)[0][field] == 0), "{:?}", listed(cluster));
}

fn transfer_leadership(cluster: &Cluster) {
    cluster.engine(cluster.leader()).ask(&["cluster", "transfer-leader"]);
}

fn ports_and_addresses(cluster: &Cluster) -> (Vec<u16>, String) {
    let ports: Vec<u16> = (0..3).map(|node| cluster.engine(node).tcp_port()).collect();
    let addresses = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect::<Vec<_>>().join(",");
    (ports, addresses)
}

#[test]
fn a_filtered_group_keeps_its_filter_with_a_new_leader() {
    let cluster = Cluster::of(3);
    let (_, addresses) = ports_and_addresses(&cluster);
    let subscription = Subscription::new("orders/#").start(Start::Earliest).where_("n >= 8");
    let mut subscribers = [subscription.clone().group("billing"), subscription]
        .map(|wanted| Subscriber::new(&addresses, wanted).unwrap());
    transfer_leadership(&cluster);
    let events = (0..10).map(|n| ("orders/new".to_owned(), format!("{{\"n\":{n}}}").into_bytes()));
    eventstream_tests::bridge::publish_to(cluster.engine(cluster.leader()), events);
    for subscriber in &mut subscribers {
        let delivery = subscriber.next_within(WAIT_TIMEOUT).unwrap();
        assert!(matches!(&delivery, Some(Delivery::Event(event)) if event.payload == br#"{"n":8}"#), "{delivery:?}");
    }
    assert_eq!(listed(&cluster)[0]["where"], "n >= 8");
    drop(subscribers);
    cluster.drain().iter().for_each(|exited| exited.assert_balanced());
}

#[test]
fn a_group_resumes_with_each_new_leader() {
    let mut cluster = Cluster::of(3);
    let (ports, addresses) = ports_and_addresses(&cluster);
    let senders = Senders::start(ports, 20_000);
    let group = Group::join(&addresses, 2);
    for round in 1..=3 {
        group.wait_for(round * 4000);
        let leader = cluster.leader();
        cluster.kill(leader);
        cluster.start(leader);
        cluster.wait_until_caught_up();
    }
    let sent: HashSet<u64> = senders.wait().into_iter().collect();
    group.wait_for(sent.len());

    assert_eq!(group.leave(), sent);

    // Acks survive leader changes once they are logged. If an election comes first, some events are delivered again.
    let survives_transfer = || {
        let group = Group::join(&addresses, 1);
        wait_for_zero(&cluster, "lag");
        sleep(2 * SAVED_WITHIN);
        group.leave();
        transfer_leadership(&cluster);
        listed(&cluster)[0]["lag"] == 0
    };
    assert!(wait::until(WAIT_TIMEOUT, 0, survives_transfer), "the acks are never logged");
    // A group with one member gets its events in order, so any repeated event would precede this one.
    let group = Group::join(&addresses, 1);
    let last = ("orders/last".to_owned(), u64::MAX.to_be_bytes().to_vec());
    eventstream_tests::bridge::publish_to(cluster.engine(cluster.leader()), [last]);
    group.wait_for(1);
    assert_eq!(group.leave(), HashSet::from([u64::MAX]));
    cluster.drain().iter().for_each(|ended| ended.assert_balanced());
}

#[test]
fn a_leader_saves_the_last_acks_before_it_stops_or_restarts() {
    let mut cluster = Cluster::of(3);
    for is_takeover in [false, true] {
        let keeps_ack = |_| {
            let leader = cluster.leader();
            eventstream_tests::bridge::publish_to(cluster.engine(leader), vec![("orders/new".to_owned(), vec![0]); 2]);
            let subscription = Subscription::new("orders/#").durable("billing").start(Start::Earliest).max_in_flight(1);
            let mut subscriber = Subscriber::new(&ports_and_addresses(&cluster).1, subscription).unwrap();
            let next = |subscriber: &mut Subscriber| match subscriber.next_within(WAIT_TIMEOUT).unwrap() {
                Some(Delivery::Event(event)) => event,
                other => panic!("{other:?}"),
            };
            let first = next(&mut subscriber);
            subscriber.done(&[&first]).unwrap();
            // This delivery shows that the leader has the ack.
            let unacknowledged = next(&mut subscriber).offset.unwrap();
            drop(subscriber);
            if is_takeover {
                cluster.take_over(leader).assert_balanced();
            } else {
                cluster.drain_one(leader).assert_balanced();
                cluster.start(leader);
            }
            cluster.wait_until_caught_up();
            listed(&cluster)[0]["position"]["offset"] == unacknowledged
        };
        // On a busy machine, an election can come first.
        assert!((0..2).any(keeps_ack), "takeover: {is_takeover}");
    }
    cluster.drain().iter().for_each(|exited| exited.assert_balanced());
}

#[test]
fn the_current_leader_lists_subscriptions_and_any_node_deletes_them() {
    let cluster = Cluster::of(3);
    Group::join(&ports_and_addresses(&cluster).1, 1).leave();
    wait_for_zero(&cluster, "members");
    for _ in 0..5 {
        transfer_leadership(&cluster);
        assert_eq!(listed(&cluster).len(), 1);
    }

    let at_follower = |arguments: &[&str]| {
        cluster.at_leader(|leader| {
            let follower = (0..3).map(|node| cluster.engine(node)).find(|engine| engine.pid() != leader.pid());
            outcome(follower.expect("the cluster has a follower").command(arguments))
        })
    };
    let (code, text) = at_follower(&["subscriptions", "list"]);
    assert!(code == Some(0) && text.contains("only the cluster's leader lists") && !text.contains("billing"), "{text}");
    let (code, text) = at_follower(&["subscriptions", "delete", "unknown"]);
    assert!(code == Some(2) && text.contains("no durable subscription or group named unknown"), "{text}");

    transfer_leadership(&cluster);
    let (_, text) = at_follower(&["subscriptions", "delete", "billing"]);
    transfer_leadership(&cluster);
    assert_eq!(listed(&cluster), [] as [Value; 0], "the deletion survives leader changes: {text}");
    cluster.drain().iter().for_each(|ended| ended.assert_balanced());
}
