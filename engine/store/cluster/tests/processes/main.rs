//! Tests three real processes on loopback while they are killed, paused and misconfigured.
//!
//! Each process is this test binary, started with one test's name and an environment variable. [`Cluster::new`] then
//! runs a node and never returns to the test.
//!
//! ```text
//! node      the application that each process runs
//! cluster   starts, kills, pauses and queries the processes
//! senders   clients that retry unacknowledged events through the current leader
//! logs      reads the nodes' logs from disk
//! ```

mod cluster;
mod common;
mod logs;
mod node;
mod one_node;
mod senders;

use std::collections::BTreeMap;
use std::thread::sleep;
use std::time::Duration;

use rustix::process::Signal;

use cluster::{Cluster, NODES, Variant, wait_for};
use senders::Senders;

#[derive(Clone, Copy, Debug)]
enum Fault {
    KillLeader,
    PauseLeader,
    /// Kills the leader while another node is paused, so that there is no quorum until one of them returns.
    KillLeaderWithoutQuorum,
}

#[test]
fn acknowledged_events_survive_killed_and_paused_leaders() {
    use Fault::{KillLeader, KillLeaderWithoutQuorum, PauseLeader};

    let cluster = Cluster::new("acknowledged_events_survive_killed_and_paused_leaders");
    let faults = [KillLeader, KillLeader, PauseLeader, KillLeader, KillLeaderWithoutQuorum, KillLeader, KillLeader];
    survive(cluster, &faults, "send");
}

#[test]
fn forwarded_events_reach_each_new_leader() {
    use Fault::{KillLeader, PauseLeader};

    let cluster = Cluster::new("forwarded_events_reach_each_new_leader");
    survive(cluster, &[KillLeader, PauseLeader, KillLeader, KillLeader], "forward");
}

/// Injects faults into a cluster under load, then compares the acknowledged events with the nodes' logs.
fn survive(mut cluster: Cluster, faults: &[Fault], command: &'static str) {
    NODES.into_iter().for_each(|node| cluster.start(node, &Variant::default()));
    let senders = Senders::start(&cluster, command);
    for fault in faults {
        let before = senders.acknowledged();
        let leader = wait_for("a leader that accepts events", || {
            cluster.leader().filter(|_| senders.acknowledged() > before + 100).ok_or_else(|| cluster.describe())
        });
        hit(&mut cluster, leader, *fault);
        // Wait for the node to catch up, or a second fault could destroy the majority permanently.
        let committed = NODES.iter().filter_map(|node| cluster.status(*node)).map(|status| status.committed).max();
        wait_for("the node to catch up", || {
            let status = cluster.status(leader).filter(|status| Some(status.index) >= committed);
            status.ok_or_else(|| cluster.describe())
        });
    }
    let sent = senders.finish(|| cluster.describe());

    let last = wait_for("the logs to converge", || {
        let all = NODES.map(|node| cluster.status(node));
        let is_equal = all.iter().all(|status| status.is_some() && status.map(|s| s.log()) == all[0].map(|s| s.log()));
        // The application must also have received all committed events.
        let is_delivered = all.iter().flatten().all(|status| status.delivered == status.offset);
        all[0].filter(|_| is_equal && is_delivered).ok_or_else(|| cluster.describe())
    });
    NODES.into_iter().for_each(|node| cluster.stop(node));

    let logs = NODES.map(|node| logs::read(&cluster.directory(node), 1, last.index));
    assert!(logs[0] == logs[1] && logs[0] == logs[2], "the nodes have different records");
    let mut times = BTreeMap::new();
    logs[0].iter().for_each(|record| *times.entry(record.id).or_insert(0) += 1);
    let doubled: Vec<_> = times.iter().filter(|(_, times)| **times > 1).collect();
    let missing: Vec<_> = sent.iter().filter(|id| !times.contains_key(id)).collect();
    assert!(doubled.is_empty() && missing.is_empty(), "duplicated in the log: {doubled:?}; missing: {missing:?}");
    assert!((0..).zip(&logs[0]).all(|(offset, record)| record.offset == offset));
    println!("{} events, {} leaders", sent.len(), last.term);
}

fn hit(cluster: &mut Cluster, leader: u64, fault: Fault) {
    // Longer than an election takes.
    let absence = Duration::from_millis(1200);
    match fault {
        Fault::KillLeader => {
            cluster.kill(leader);
            cluster.start(leader, &Variant::default());
        }
        Fault::PauseLeader => {
            cluster.signal(leader, Signal::STOP);
            sleep(absence);
            cluster.signal(leader, Signal::CONT);
        }
        Fault::KillLeaderWithoutQuorum => {
            let other = leader % 3 + 1;
            cluster.signal(other, Signal::STOP);
            cluster.kill(leader);
            sleep(absence);
            cluster.start(leader, &Variant::default());
            sleep(absence);
            cluster.signal(other, Signal::CONT);
        }
    }
}

#[test]
fn mismatched_node_is_rejected_with_a_reason_on_both_sides() {
    let mut cluster = Cluster::new("mismatched_node_is_rejected_with_a_reason_on_both_sides");
    [1, 2].into_iter().for_each(|node| cluster.start(node, &Variant::default()));
    // A stall longer than the election timeout changes the leader, so look it up on every attempt.
    let leader = wait_for("an ack", || {
        let leader = cluster.leader().ok_or_else(|| cluster.describe())?;
        match cluster.ask(leader, "send 1 2 3") {
            Some(answer) if answer.starts_with("+++") => Ok(leader),
            answer => Err(format!("{answer:?}")),
        }
    });
    let variants = [
        (Variant { cluster: 8, ..Variant::default() }, "node 3 belongs to cluster 0000000000000008"),
        (Variant { topics: "b", ..Variant::default() }, "topics is b on node 3 and a on node"),
        (Variant { protocol: 99, ..Variant::default() }, "node 3 uses protocol 99"),
        // Simulates a node that lost its disk and restarts with a new directory but its old id.
        (Variant { directory: 33, ..Variant::default() }, "node 3 is not using the data directory"),
    ];
    for (variant, reason) in variants {
        cluster.make_directory(3, &variant);
        cluster.start(3, &variant);
        for node in [leader, 3] {
            wait_for(reason, || {
                let reported = cluster.ask(node, "errors").unwrap_or_default();
                if reported.contains(reason) { Ok(()) } else { Err(format!("node {node} reports: {reported}")) }
            });
        }
        let status = cluster.status(3).expect("node 3 should be running");
        assert_eq!(
            (status.leader, status.committed, status.offset),
            (0, 1, 0),
            "the rejected node participated: {status:?}"
        );
        cluster.kill(3);
    }
    cluster.make_directory(3, &Variant::default());
    cluster.start(3, &Variant::default());
    wait_for("the correctly configured node to catch up", || {
        cluster.status(3).filter(|status| status.offset == 3).ok_or_else(|| cluster.describe())
    });
}

#[test]
fn dead_node_is_replaced_using_a_snapshot() {
    let mut cluster = Cluster::new("dead_node_is_replaced_using_a_snapshot");
    let variant = Variant { window: "short", ..Variant::default() };
    NODES.into_iter().for_each(|node| cluster.start(node, &variant));
    let senders = Senders::start(&cluster, "send");
    // The new node must need entries that the others have deleted, so that it receives a snapshot.
    wait_for("the first entries to be deleted", || {
        cluster
            .leader()
            .and_then(|leader| cluster.status(leader))
            .filter(|status| status.first > 100)
            .ok_or_else(|| cluster.describe())
    });
    cluster.kill(3);
    cluster.make_directory(4, &Variant { directory: 44, ..variant.clone() });
    cluster.start(4, &variant);
    // Once a repeated removal is rejected, the leader has applied it.
    for (step, end) in [("add 4 44", "ok"), ("promote 4", "ok"), ("remove 3", "the node is not a member")] {
        wait_for(step, || {
            let answer = cluster.leader().and_then(|leader| cluster.ask(leader, step)).unwrap_or_default();
            if answer.contains(end) { Ok(()) } else { Err(format!("{answer}\n{}", cluster.describe())) }
        });
    }
    // Followers apply the removal only after a later message. Until then they count the dead node, and two of four
    // cannot elect a leader.
    let members = [1, 2, 4];
    let applied = || {
        let indexes: Option<Vec<u64>> = members.iter().map(|node| Some(cluster.status(*node)?.index)).collect();
        indexes.ok_or_else(|| cluster.describe())
    };
    let removed = wait_for("the status of all members", applied).into_iter().max().unwrap();
    wait_for("all members to apply the removal", || {
        if applied()?.iter().all(|index| *index >= removed) { Ok(()) } else { Err(cluster.describe()) }
    });
    // With the dead node replaced, the cluster survives the loss of another node.
    cluster.kill(1);
    let before = senders.acknowledged();
    wait_for("acks from the new members", || {
        if senders.acknowledged() > before + 100 { Ok(()) } else { Err(cluster.describe()) }
    });
    cluster.start(1, &variant);
    senders.finish(|| cluster.describe());
    let last = wait_for("the logs to converge", || {
        let all = members.map(|node| cluster.status(node));
        let is_equal = all.iter().all(|status| status.is_some() && status.map(|s| s.log()) == all[0].map(|s| s.log()));
        all[0].filter(|_| is_equal).ok_or_else(|| cluster.describe())
    });
    members.into_iter().for_each(|node| cluster.stop(node));
    // Nodes keep deleting old segments while they run, so compare only the common suffix.
    let first = members.iter().map(|node| logs::first(&cluster.directory(*node))).max().unwrap();
    let logs = members.map(|node| logs::read(&cluster.directory(node), first, last.index));
    assert!(logs[0] == logs[1] && logs[0] == logs[2] && !logs[0].is_empty(), "the nodes have different records");
}

#[test]
fn nodes_bootstrap_and_reject_a_member_that_lost_its_disk() {
    let mut cluster = Cluster::without_directories("nodes_bootstrap_and_reject_a_member_that_lost_its_disk");
    // The first two nodes must wait for the third, which starts late.
    cluster.start(1, &Variant::default());
    cluster.start(2, &Variant::default());
    sleep(Duration::from_millis(500));
    assert!(cluster.status(1).is_none(), "the cluster was bootstrapped without its third node");
    cluster.start(3, &Variant::default());
    let senders = Senders::start(&cluster, "forward");
    wait_for("acknowledged events", || if senders.acknowledged() > 100 { Ok(()) } else { Err(cluster.describe()) });
    cluster.kill(2);
    std::fs::remove_dir_all(cluster.directory(2)).unwrap();
    cluster.start(2, &Variant::default());
    cluster.wait_for_exit(2);
    senders.finish(|| cluster.describe());
}
