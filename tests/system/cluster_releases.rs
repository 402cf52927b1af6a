//! A cluster is upgraded from the previous release, downgraded and upgraded again, one node at a time and under load.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use eventstream_core::frame::Priority;
use eventstream_support::process::capture;
use eventstream_tests::client::event;
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::{Engine, Setup};
use eventstream_tests::numbered::{Sender, missing_from, number_of, sockets};
use eventstream_tests::{binaries, ports, skipped};

struct Cluster {
    engines: Vec<Engine>,
    setups: Vec<Setup>,
    /// The number of events that the replaced engines have forwarded.
    forwarded: u64,
    sent: u64,
}

fn wait_for_command(engine: &Engine, command: &str) {
    engine.wait_until(command, |_| engine.command(&["cluster", command]).output().unwrap().status.success());
}

impl Cluster {
    /// Replaces the engines of `nodes` while all nodes receive events without ids. Checks that none is lost, and
    /// returns the logged numbers and the count of each sender.
    fn roll(&mut self, topic: &str, nodes: &[usize], binary: &Path) -> [(Vec<u64>, u64); 3] {
        let senders = [0, 1, 2].map(|node| {
            let topic = format!("{topic}/{node}");
            let to = ([127, 0, 0, 1], self.engines[node].udp_port()).into();
            (Sender::repeating(event(Priority::Medium, &topic, &[b'.'; 80]), sockets(), to, 100), topic)
        });
        for &node in nodes {
            senders[node].0.send_more();
            let successor = self.setups[node].clone().binary(binary);
            let successor = successor.arguments(&["--take-over", &self.engines[node].socket().to_string_lossy()]);
            let exited = std::mem::replace(&mut self.engines[node], successor.start()).exited();
            exited.assert_balanced();
            self.forwarded += exited.count("/events/forwarded");
            wait_for_command(&self.engines[node], "health");
        }
        let sent = senders.map(|(sender, topic)| (sender.stop(), topic));
        self.sent += sent.iter().map(|(count, _)| count).sum::<u64>();
        let forwarded = |engine: &Engine| engine.status()["ledger"]["events"]["forwarded"].as_u64().unwrap_or(0);
        let first = &self.engines[0];
        first.wait_until("all events", |_| {
            self.forwarded + self.engines.iter().map(forwarded).sum::<u64>() == self.sent
        });
        self.engines.iter().for_each(|engine| wait_for_command(engine, "verify"));
        sent.map(|(count, topic)| {
            let address = format!("127.0.0.1:{}", first.tcp_port());
            let search = ["search", &topic, "--payload", "--address", &address];
            let found = capture(Command::new(binaries::engine()).args(search)).unwrap();
            let numbers: Vec<u64> = found.lines().map(|line| number_of(line.as_bytes())).collect();
            assert_eq!(BTreeSet::from_iter(&numbers).len() as u64, count, "{topic}");
            (numbers, count)
        })
    }

    fn wait_for_deduplication(&self, is_enabled: bool) {
        self.engines[1].wait_until("the status", |status| status["cluster"]["deduplicates_forwarded"] == is_enabled);
    }
}

#[test]
fn a_rolling_upgrade_enables_deduplication_and_can_be_undone() {
    const TEST: &str = "a_rolling_upgrade_enables_deduplication_and_can_be_undone";
    if std::env::var_os("EVENTSTREAM_TEST_FULL").is_none() {
        return skipped(TEST, "it builds the previous release, so only `cargo xtask verify --full` runs it");
    }
    let (old, new) = match binaries::previous_engine() {
        Ok(old) => (old, binaries::engine()),
        Err(reason) => return skipped(TEST, &reason),
    };
    let directories = [(); 3].map(|()| DataDir::new());
    let nodes = [1, 2, 3].map(|id| format!("{{id: {id}, address: '127.0.0.1:{}'}}", ports::reserved())).join(", ");
    let setup = |(directory, id): (&DataDir, u64)| {
        // A draining engine dead-letters its events if a busy machine delays the leader for too long.
        let cluster =
            format!("drain: {{timeout_ms: 45000}}\ncluster: {{topics: ['a/#'], node: {id}, nodes: [{nodes}]}}\n");
        Setup::default().same_tcp_port().config(&(directory.storage("segment_bytes: 2097152") + &cluster))
    };
    let setups: Vec<Setup> = directories.iter().zip(1..).map(setup).collect();
    let engines = setups.iter().map(|setup| setup.clone().binary(&old).start()).collect();
    let mut cluster = Cluster { engines, setups, forwarded: 0, sent: 0 };
    wait_for_command(&cluster.engines[0], "health");
    cluster.roll("a/mixed", &[0, 1], new);
    cluster.wait_for_deduplication(false);
    cluster.roll("a/upgraded", &[2], new);
    cluster.wait_for_deduplication(true);
    for (numbers, count) in cluster.roll("a/once", &[0, 1, 2], new) {
        assert!(missing_from(numbers, count).is_empty());
    }
    cluster.roll("a/downgraded", &[0], &old);
    cluster.wait_for_deduplication(false);
    cluster.roll("a/old", &[1, 2], &old);
    cluster.roll("a/again", &[0, 1, 2], new);
    cluster.wait_for_deduplication(true);
    cluster.engines.into_iter().for_each(|engine| engine.drain().assert_balanced());
}
