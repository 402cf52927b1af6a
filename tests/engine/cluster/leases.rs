//! A consumer group whose filter spans the replicated stream and the nodes' own ones.

use std::time::Duration;

use eventstream_tests::subscriber::Subscriber;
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
    let refused = Subscriber::connect(cluster.engine(leader).tcp_port()).refused(&request("+/new").to_string());
    assert_eq!(refused, "group_mismatch");

    holder.unsubscribe(1);
    publish(cluster.engine(first), "clicks", &[b"click 3"]);
    publish(cluster.engine(leader), "orders/new", &[b"order 2"]);
    assert_eq!(payloads(&mut other, 1), ["order 2"]);

    cluster.kill(second);
    publish(cluster.engine(leader), "orders/new", &[b"order 3"]);
    assert_eq!(payloads(&mut join(&cluster, first), 2), ["click 3", "order 3"]);
    cluster.drain().iter().for_each(|ended| ended.assert_balanced());
}
