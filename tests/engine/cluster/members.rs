//! Membership changes under load.

use eventstream_tests::engine_process::Engine;
use rustix::process::{Signal, kill_process};

use super::nodes::{Cluster, ELECTION_TIMEOUT, outcome};
use super::senders::Senders;

fn run(engine: &Engine, arguments: &[&str]) -> (Option<i32>, String) {
    outcome(engine.command(arguments))
}

#[test]
fn a_cluster_grows_restarts_and_shrinks_under_load() {
    let mut cluster = Cluster::of(1);
    let senders = Senders::start(vec![cluster.engine(0).tcp_port()], u64::MAX);
    for _ in 1..5 {
        senders.wait_for_more_acks(cluster.engine(0));
        cluster.add();
    }
    cluster.wait_until_caught_up();
    let (code, table) = run(cluster.engine(3), &["cluster", "status"]);
    assert_eq!((code, table.matches(" yes ").count()), (Some(0), 5), "{table}");

    // Restart one node at a time, as in a rolling upgrade.
    for node in 0..5 {
        senders.wait_for_more_acks(cluster.engine(1));
        cluster.drain_one(node).assert_balanced();
        cluster.start(node);
        cluster.wait_for_member(node);
    }
    cluster.transfer_leadership_to(4);
    for node in (1..5).rev() {
        senders.wait_for_more_acks(cluster.engine(0));
        cluster.remove(node).assert_balanced();
    }
    let sent = senders.finish();
    cluster.wait_for_all(&sent);
    cluster.read(0).assert_each_once(sent);
    cluster.drain().iter().for_each(|ended| ended.assert_balanced());
}

#[test]
fn a_leader_drains_while_other_nodes_keep_bringing_events() {
    let mut cluster = Cluster::of(3);
    let senders = Senders::start(vec![cluster.engine(0).tcp_port(); 3], u64::MAX);
    for _ in 0..4 {
        cluster.wait_until_caught_up();
        cluster.transfer_leadership_to(2);
        senders.wait_for_more_acks(cluster.engine(0));
        cluster.drain_one(2).assert_balanced();
        cluster.start(2);
        cluster.wait_for_member(2);
    }
    let sent = senders.finish();
    cluster.wait_for_all(&sent);
    cluster.read(0).assert_each_once(sent);
    cluster.drain().iter().for_each(|ended| ended.assert_balanced());
}

/// Raft aborts a leadership transfer if the target has not caught up within an election timeout.
#[test]
fn leadership_transfers_to_a_briefly_frozen_node() {
    let cluster = Cluster::of(3);
    cluster.transfer_leadership_to(0);
    let senders = Senders::start(vec![cluster.engine(0).tcp_port()], u64::MAX);
    let hanging = cluster.engine(2).pid();
    kill_process(hanging, Signal::STOP).unwrap();
    senders.wait_for_more_acks(cluster.engine(0));
    let sent = senders.finish();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            std::thread::sleep(3 * ELECTION_TIMEOUT);
            kill_process(hanging, Signal::CONT).unwrap();
        });
        assert_eq!(cluster.engine(0).ask(&["cluster", "transfer-leader", "3"]), "node 3 is now the leader\n");
    });
    cluster.wait_for_all(&sent);
    cluster.read(2).assert_each_once(sent);
    cluster.drain().iter().for_each(|ended| ended.assert_balanced());
}

#[test]
fn a_lost_node_is_named_refused_and_replaced() {
    let mut cluster = Cluster::of(3);
    let senders = Senders::start((0..2).map(|node| cluster.engine(node).tcp_port()).collect(), u64::MAX);
    senders.wait_for_more_acks(cluster.engine(0));
    let (code, text) = run(cluster.engine(1), &["cluster", "verify"]);
    assert!(code == Some(0) && text.contains("on node 1, 2, 3\n"), "{text}");

    cluster.kill(2);
    cluster.lose(2);
    cluster.start(2);
    let lost = cluster.engine(2);
    lost.wait_until("the refusal", |_| lost.log().iter().any(|line| line.contains("cluster replace 3 NEW_ID")));
    let (code, text) = run(cluster.engine(0), &["cluster", "verify"]);
    assert!(code == Some(1) && text.contains("node 3 was not compared"), "{text}");
    cluster.kill(2);
    let address = cluster.address(2);
    let (code, text) = run(cluster.engine(0), &["cluster", "add", "3", &address]);
    assert!(code == Some(2) && text.contains(&format!("{address}: Connection refused")), "{text}");

    let new = cluster.replace(2);
    let (code, text) = run(cluster.engine(new), &["cluster", "health"]);
    assert!(code == Some(0) && text.starts_with("healthy"), "{text}");
    let (code, text) = run(cluster.engine(0), &["cluster", "add", "3", "127.0.0.1:1"]);
    assert_eq!(code, Some(2), "{text}");
    let sent = senders.finish();
    cluster.wait_for_all(&sent);
    let stream = cluster.read(new);
    stream.assert_each_once(sent);
    assert_eq!(cluster.read(0), stream);

    // A node can still report the problem without a quorum.
    cluster.drain_one(1).assert_balanced();
    cluster.kill(new);
    let left = cluster.engine(0);
    left.wait_until("no leader", |status| status["cluster"]["leader"].is_null());
    let (code, text) = run(left, &["cluster", "health"]);
    assert!(code == Some(1) && text.contains("2 voting nodes are needed, but only 1 can vote (node 2:"), "{text}");
    cluster.drain().iter().for_each(|ended| ended.assert_balanced());
}
