//! Positions in the replicated stream, across changes of the leader and moves by an operator.

use eventstream_support::wait;
use eventstream_tests::client::WAIT_TIMEOUT;
use eventstream_tests::subscriber::Subscriber;
use serde_json::json;

use super::nodes::{Cluster, outcome};
use crate::durables::publish;
use crate::durables::redelivery::{expect_move, settle};

const EVENTS: u64 = 1_000;

fn join(cluster: &Cluster, node: usize, group: &str, filter: &str) -> Subscriber {
    let request = json!({"sub": 1, "filter": filter, "group": group, "start": "earliest", "ack_wait_ms": 600_000});
    let mut member = Subscriber::connect(cluster.engine(node).tcp_port());
    // A new leader refuses members until it has loaded the positions.
    assert!(wait::until(WAIT_TIMEOUT, 20, || member.request("$esc/subscribe", &request).is_ok()));
    member
}

fn offsets(member: &mut Subscriber, count: u64) -> Vec<u64> {
    member.events(count as usize).iter().map(|event| event.offset).collect()
}

#[test]
fn a_new_leader_repeats_only_unacknowledged_events_and_any_node_moves_a_name() {
    let cluster = Cluster::of(3);
    let first = cluster.leader();
    let second = (first + 1) % 3;
    publish(cluster.engine(first), "orders/new", &[b"order".as_slice(); EVENTS as usize]);
    let mut member = join(&cluster, first, "billing", "orders/#");
    let (held, done): (Vec<u64>, Vec<u64>) = offsets(&mut member, EVENTS).into_iter().partition(|it| it % 3 == 0);
    member.ack(1, &done).unwrap();
    member.ask("$esc/retry", r#"{"sub": 1, "offset": 0, "delay_ms": 3600000}"#);
    settle(&mut member);
    // This name reads the nodes' own streams too.
    let mut spanning = join(&cluster, first, "audit", "#");
    let all = offsets(&mut spanning, EVENTS);
    spanning.ack(1, &all).unwrap();
    cluster.save_positions();
    cluster.transfer_leadership_to(second);
    let mut member = join(&cluster, second, "billing", "orders/#");
    assert_eq!(offsets(&mut member, held.len() as u64 - 1), held[1..]);
    settle(&mut member);

    let third = cluster.engine((first + 2) % 3);
    for (name, member) in [("billing", &mut member), ("audit", &mut spanning)] {
        third.ask(&["subscriptions", "move", name, "--to", "earliest"]);
        expect_move(member);
        assert_eq!(member.events(EVENTS as usize).iter().filter(|event| event.delivery == 1).count() as u64, EVENTS);
    }

    member.ask("$esc/reject", r#"{"sub": 1, "offset": 7}"#);
    let notice = format!("node {} ({}) has 1 dead letters", second + 1, cluster.address(second));
    assert!(wait::until(WAIT_TIMEOUT, 20, || outcome(third.command(&["dlq", "stats"])).1.contains(&notice)));
    cluster.transfer_leadership_to(first);
    let (code, text) = outcome(third.command(&["cluster", "remove", &(second + 1).to_string()]));
    assert!(code == Some(0) && text.contains(&format!("warning: {notice}")), "{text}");
    cluster.drain().iter().for_each(|ended| ended.assert_balanced());
}
