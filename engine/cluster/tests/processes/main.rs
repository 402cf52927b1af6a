//! Three real processes on loopback, which are killed, paused and refused.
//!
//! Each process is this program again, with the name of one test and a variable: [`Cluster::new`] then becomes a node, and the test goes no
//! further.
//!
//! ```text
//! node      the program that each process runs
//! cluster   starts, kills, pauses and asks the processes
//! senders   repeat what is not answered, through whichever node leads
//! logs      what the nodes have on disk
//! ```

mod cluster;
#[path = "../common/mod.rs"]
mod common;
mod logs;
mod node;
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
    /// Kills the leader while another node is paused, so that nobody has a majority until one of them is back.
    KillLeaderWithoutQuorum,
}

#[test]
fn what_was_acknowledged_survives_dead_and_paused_leaders() {
    use Fault::{KillLeader, KillLeaderWithoutQuorum, PauseLeader};

    let cluster = Cluster::new("what_was_acknowledged_survives_dead_and_paused_leaders");
    let faults = [KillLeader, KillLeader, PauseLeader, KillLeader, KillLeaderWithoutQuorum, KillLeader, KillLeader];
    survive(cluster, &faults, "send");
}

#[test]
fn events_that_any_node_takes_in_reach_each_new_leader() {
    use Fault::{KillLeader, PauseLeader};

    let cluster = Cluster::new("events_that_any_node_takes_in_reach_each_new_leader");
    survive(cluster, &[KillLeader, PauseLeader, KillLeader, KillLeader], "forward");
}

/// Lets faults hit a cluster that takes events, and compares what was acknowledged with what the nodes have on disk.
fn survive(mut cluster: Cluster, faults: &[Fault], command: &'static str) {
    NODES.into_iter().for_each(|node| cluster.start(node, &Variant::default()));
    let senders = Senders::start(&cluster, command);
    for fault in faults {
        let before = senders.acknowledged();
        let leader = wait_for("a leader that takes events", || {
            cluster.leader().filter(|_| senders.acknowledged() > before + 100).ok_or_else(|| cluster.describe())
        });
        hit(&mut cluster, leader, *fault);
        // Otherwise a second fault could take the majority away for good.
        let committed = NODES.iter().filter_map(|node| cluster.status(*node)).map(|status| status.committed).max();
        wait_for("the node to catch up", || {
            let status = cluster.status(leader).filter(|status| Some(status.index) >= committed);
            status.ok_or_else(|| cluster.describe())
        });
    }
    let sent = senders.finish(|| cluster.describe());

    let last = wait_for("equal nodes", || {
        let all = NODES.map(|node| cluster.status(node));
        let is_equal = all.iter().all(|status| status.is_some() && status.map(|s| s.log()) == all[0].map(|s| s.log()));
        // The program has received all committed events, too.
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
    assert!(doubled.is_empty() && missing.is_empty(), "twice in the log: {doubled:?}; missing: {missing:?}");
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
fn a_node_that_does_not_belong_is_refused_and_both_sides_say_why() {
    let mut cluster = Cluster::new("a_node_that_does_not_belong_is_refused_and_both_sides_say_why");
    [1, 2].into_iter().for_each(|node| cluster.start(node, &Variant::default()));
    // A stall longer than the election timeout changes the leader, so each attempt looks for it.
    let leader = wait_for("an answer", || {
        let leader = cluster.leader().ok_or_else(|| cluster.describe())?;
        match cluster.ask(leader, "send 1 2 3") {
            Some(answer) if answer.starts_with("+++") => Ok(leader),
            answer => Err(format!("{answer:?}")),
        }
    });
    let variants = [
        (Variant { cluster: 8, ..Variant::default() }, "node 3 belongs to cluster 0000000000000008"),
        (Variant { topics: "b", ..Variant::default() }, "topics is b on node 3 and a on node"),
        (Variant { protocol: 99, ..Variant::default() }, "node 3 speaks protocol 99"),
        // A node that has lost its disk comes back with a new directory and its old id.
        (Variant { directory: 33, ..Variant::default() }, "node 3 has another data directory"),
    ];
    for (variant, reason) in variants {
        cluster.make_directory(3, &variant);
        cluster.start(3, &variant);
        for node in [leader, 3] {
            wait_for(reason, || {
                let said = cluster.ask(node, "troubles").unwrap_or_default();
                if said.contains(reason) { Ok(()) } else { Err(format!("node {node} says: {said}")) }
            });
        }
        let status = cluster.status(3).expect("it runs");
        assert_eq!((status.leader, status.committed, status.offset), (0, 1, 0), "the node took part: {status:?}");
        cluster.kill(3);
    }
    cluster.make_directory(3, &Variant::default());
    cluster.start(3, &Variant::default());
    wait_for("the right node to have the log", || {
        cluster.status(3).filter(|status| status.offset == 3).ok_or_else(|| cluster.describe())
    });
}

#[test]
fn a_new_node_takes_the_place_of_a_dead_one_though_most_of_the_log_is_gone() {
    let mut cluster = Cluster::new("a_new_node_takes_the_place_of_a_dead_one_though_most_of_the_log_is_gone");
    let variant = Variant { window: "short", ..Variant::default() };
    NODES.into_iter().for_each(|node| cluster.start(node, &variant));
    let senders = Senders::start(&cluster, "send");
    // It lacks entries that the others have deleted, and so needs the state before those that they keep.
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
    // Once the removal is refused, the leader has applied it.
    for (step, end) in [("add 4 44", "ok"), ("promote 4", "ok"), ("remove 3", "the node is not a member")] {
        wait_for(step, || {
            let answer = cluster.leader().and_then(|leader| cluster.ask(leader, step)).unwrap_or_default();
            if answer.contains(end) { Ok(()) } else { Err(format!("{answer}\n{}", cluster.describe())) }
        });
    }
    // The others learn that from a later message. Until then they count the dead node, and two of four elect no leader.
    let members = [1, 2, 4];
    let applied = || {
        let indexes: Option<Vec<u64>> = members.iter().map(|node| Some(cluster.status(*node)?.index)).collect();
        indexes.ok_or_else(|| cluster.describe())
    };
    let removed = wait_for("the status of all members", applied).into_iter().max().unwrap();
    wait_for("all members to apply the removal", || {
        if applied()?.iter().all(|index| *index >= removed) { Ok(()) } else { Err(cluster.describe()) }
    });
    // Without the dead node, and with the new one, there is a majority.
    cluster.kill(1);
    let before = senders.acknowledged();
    wait_for("answers from the new members", || {
        if senders.acknowledged() > before + 100 { Ok(()) } else { Err(cluster.describe()) }
    });
    cluster.start(1, &variant);
    senders.finish(|| cluster.describe());
    let last = wait_for("equal nodes", || {
        let all = members.map(|node| cluster.status(node));
        let is_equal = all.iter().all(|status| status.is_some() && status.map(|s| s.log()) == all[0].map(|s| s.log()));
        all[0].filter(|_| is_equal).ok_or_else(|| cluster.describe())
    });
    members.into_iter().for_each(|node| cluster.stop(node));
    // A node deletes old segments for as long as it runs.
    let first = members.iter().map(|node| logs::first(&cluster.directory(*node))).max().unwrap();
    let logs = members.map(|node| logs::read(&cluster.directory(node), first, last.index));
    assert!(logs[0] == logs[1] && logs[0] == logs[2] && !logs[0].is_empty(), "the nodes have different records");
}

#[test]
fn new_nodes_found_a_cluster_and_one_that_lost_its_disk_is_refused() {
    let mut cluster = Cluster::without_directories("new_nodes_found_a_cluster_and_one_that_lost_its_disk_is_refused");
    // The last one comes late, and is waited for.
    cluster.start(1, &Variant::default());
    cluster.start(2, &Variant::default());
    sleep(Duration::from_millis(500));
    assert!(cluster.status(1).is_none(), "a cluster without its third node");
    cluster.start(3, &Variant::default());
    let senders = Senders::start(&cluster, "forward");
    wait_for("acknowledged events", || if senders.acknowledged() > 100 { Ok(()) } else { Err(cluster.describe()) });
    cluster.kill(2);
    std::fs::remove_dir_all(cluster.directory(2)).unwrap();
    cluster.start(2, &Variant::default());
    cluster.wait_for_end(2);
    senders.finish(|| cluster.describe());
}
