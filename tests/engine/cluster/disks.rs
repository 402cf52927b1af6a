//! Tests faults of a node's raft log: bit flips, a truncated file, and a full disk.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use eventstream_core::frame::Priority;
use eventstream_tests::acks::{Reader, frame_with_ack, wire_id};
use eventstream_tests::client::connect;
use eventstream_tests::mounted::Mounted;
use eventstream_tests::publisher::{DUPLICATE, DURABLE};
use eventstream_tests::skipped;
use serde_json::Value;

use super::nodes::{Cluster, LONG_WINDOW, outcome};
use super::recovery::publish;

/// Ids that occur nowhere else in a segment.
pub const FIRST: u64 = 0x1234_5678_0000;

fn find(cluster: &Cluster, node: usize, id: u64) -> (File, u64) {
    find_in(&cluster.directory(node).join("cluster"), id)
}

/// Opens the segment that contains an event, and returns the position of its id in the file.
pub fn find_in(directory: &Path, id: u64) -> (File, u64) {
    let mut paths: Vec<_> = fs::read_dir(directory).unwrap().flatten().map(|file| file.path()).collect();
    paths.retain(|path| path.extension().is_some_and(|extension| extension == "segment"));
    paths.sort_unstable();
    let found = paths.into_iter().rev().find_map(|path| {
        // An entry lists its ids before its events.
        let position = fs::read(&path).ok()?.windows(16).rposition(|bytes| bytes == wire_id(id))?;
        Some((File::options().write(true).open(path).unwrap(), position as u64))
    });
    found.expect("the node has the event")
}

fn corrupt(cluster: &Cluster, node: usize, id: u64) {
    let (file, position) = find(cluster, node, id);
    file.write_all_at(&[1], position).unwrap();
}

pub fn verify(cluster: &Cluster) -> (Option<i32>, String) {
    outcome(cluster.engine(0).command(&["cluster", "verify"]))
}

fn failure(status: &Value) -> &str {
    status["cluster"]["failure"].as_str().unwrap_or_default()
}

#[test]
fn corruption_is_found_and_repaired_while_nodes_run_and_when_they_start() {
    let mut cluster = Cluster::with(3, LONG_WINDOW);
    (0..10).for_each(|round| _ = publish(cluster.engine(0), FIRST + 10 * round..FIRST + 10 * round + 10));
    let ids: Vec<u64> = (FIRST..FIRST + 100).collect();
    cluster.wait_for_all(&ids);

    corrupt(&cluster, 1, FIRST + 15);
    assert_eq!(cluster.read(1).ids, ids);

    corrupt(&cluster, 2, FIRST + 25);
    let (code, text) = verify(&cluster);
    assert!(code == Some(1) && text.contains("node 3 is corrupt") && !text.contains("replace"), "{text}");
    cluster.engine(0).wait_until("the repair", |_| verify(&cluster).0 == Some(0));

    // Corrupt a different record on every node, so that they must repair each other.
    (0..3).for_each(|node| cluster.drain_one(node).assert_balanced());
    let (code, text) = outcome(cluster.log_command(0, &["export", "--stream", "replicated"]));
    assert_eq!((code, text.lines().filter(|line| line.contains("orders/a")).count()), (Some(0), 100), "{text}");
    assert_eq!(outcome(cluster.log_command(0, &["verify"])).0, Some(0));
    (0..3).for_each(|node| corrupt(&cluster, node, FIRST + 5 + 20 * node as u64));
    let (code, text) = outcome(cluster.log_command(0, &["verify", "--stream", "replicated"]));
    assert!(code == Some(1) && text.contains("100 records") && text.contains("DAMAGE"), "{text}");
    cluster.start(0);
    cluster.engine(0).wait_until("the cause", |status| failure(status).contains("corrupt"));
    (1..3).for_each(|node| cluster.start(node));
    cluster.wait_for_all(&ids);
    (0..3).for_each(|node| assert_eq!(cluster.read(node).ids, ids));
    cluster.drain().iter().for_each(|ended| ended.assert_balanced());
}

pub fn publish_three_entries(cluster: &Cluster) {
    (0..3).for_each(|round| _ = publish(cluster.engine(0), FIRST + 10 * round..FIRST + 10 * round + 10));
    cluster.wait_for_all(&(0..30).collect::<Vec<_>>());
}

#[test]
fn a_new_node_gets_an_event_that_is_corrupt_in_every_raft_log_from_a_stream() {
    let mut cluster = Cluster::of(2);
    publish_three_entries(&cluster);
    (0..2).for_each(|node| assert_eq!(cluster.read(node).ids.len(), 30));
    (0..2).for_each(|node| cluster.kill(node));
    (0..2).for_each(|node| corrupt(&cluster, node, FIRST + 15));
    (0..2).for_each(|node| cluster.start(node));
    cluster.leader();
    cluster.add();
    publish(cluster.engine(2), FIRST + 30..FIRST + 31);
    cluster.wait_for_all(&(0..31).collect::<Vec<_>>());
    (0..3).for_each(|node| cluster.read(node).assert_each_once(FIRST..FIRST + 31));
    cluster.drain().iter().for_each(|ended| ended.assert_balanced());
}

#[test]
fn recover_reports_corruption_and_succeeds_only_if_the_node_can_start() {
    let mut cluster = Cluster::of(1);
    publish_three_entries(&cluster);
    // Close the segment, so that opening the log does not scan it.
    cluster.drain_one(0).assert_balanced();
    cluster.start(0);
    publish(cluster.engine(0), 0..1);
    cluster.drain_one(0).assert_balanced();
    corrupt(&cluster, 0, FIRST + 15);
    let recover = |cluster: &Cluster| outcome(cluster.offline(0, &["cluster", "recover", "--accept-loss"]));
    let (code, text) = recover(&cluster);
    assert!(code == Some(0) && text.contains("raft log is corrupt"), "{text}");
    cluster.start(0);
    publish(cluster.engine(0), 1..2);
    cluster.engine(0).wait_until("the new event", |status| status["cluster"]["next_offset"] == 32);
    assert_eq!(cluster.read_recovered(0, 31).ids.len(), 32, "the stream has the corrupt event");
    cluster.drain_one(0).assert_balanced();

    // An entry without a header cannot be skipped. Its ten ids come between that and its first event.
    let (file, position) = find(&cluster, 0, FIRST + 20);
    file.write_all_at(&[0; 500], position - 500).unwrap();
    let (code, text) = recover(&cluster);
    assert!(code == Some(2) && text.contains("cannot be recovered"), "{text}");
}

#[test]
fn verify_finds_corrupt_metadata_files_and_the_node_rewrites_them() {
    let mut cluster = Cluster::of(1);
    publish(cluster.engine(0), 0..10);
    for (name, position) in [("identity", 10), ("vote", 10), ("vote", 4106), ("00000000000000000000.index", 60)] {
        let file = File::options().write(true).open(cluster.directory(0).join("cluster").join(name)).unwrap();
        file.write_all_at(b"corrupt", position).unwrap();
    }
    let (code, text) = verify(&cluster);
    assert!(code == Some(1) && text.contains("the identity file; the vote file; the oldest index file"), "{text}");
    cluster.engine(0).wait_until("the repair", |_| verify(&cluster).0 == Some(0));
    cluster.kill(0);
    cluster.start(0);
    assert_eq!(publish(cluster.engine(0), 0..20), 10);
    cluster.drain().iter().for_each(|ended| ended.assert_balanced());
}

#[test]
fn a_full_follower_keeps_forwarding_and_reports_a_degraded_cluster() {
    let mut cluster = Cluster::of(3);
    cluster.drain_one(2).assert_balanced();
    let directory = cluster.directory(2).join("cluster");
    let _disk = match small_disk_over(directory.clone()) {
        Ok(disk) => disk,
        Err(why) => return skipped("a_full_follower_keeps_forwarding_and_reports_a_degraded_cluster", &why),
    };
    cluster.start(2);
    publish(cluster.engine(2), 0..10);
    cluster.wait_for_all(&(0..10).collect::<Vec<_>>());
    // The node scans its directory after a disk error. Opening this FIFO blocks the scan, as a slow disk would.
    let fifo = directory.join("00000000000000009999.index");
    assert!(Command::new("mkfifo").arg(&fifo).status().unwrap().success());
    fs::write(directory.join("junk"), vec![1; 9 << 20]).unwrap_err();
    let term = cluster.engine(2).status()["cluster"]["term"].clone();
    let mut sender = connect(cluster.engine(0).tcp_port());
    sender.write_all(&frame_with_ack(Priority::Medium, None, "orders/a", &[7; 1000]).repeat(2200)).unwrap();
    Reader::new(&sender).read(2200);
    cluster.engine(2).wait_until("a full disk", |status| failure(status).contains("No space left"));
    let mut sender = connect(cluster.engine(2).tcp_port());
    sender.write_all(&frame_with_ack(Priority::Medium, Some(10), "orders/a", b".")).unwrap();
    // A busy machine can cause an election, which the node learns about only after the scan.
    cluster.engine(2).wait_until("the event to be forwarded", |status| {
        status["ledger"]["events"]["forwarded"] == 11 || cluster.engine(0).status()["cluster"]["term"] != term
    });
    let writer = File::options().read(true).write(true).open(&fifo).unwrap();
    fs::remove_file(&fifo).unwrap();
    drop(writer);
    assert_eq!(Reader::new(&sender).read(1).acks[0].status & !DUPLICATE, DURABLE);

    let (code, text) = outcome(cluster.engine(2).command(&["cluster", "health"]));
    assert!(code == Some(3) && text.starts_with("degraded") && text.contains("No space left"), "{text}");
    let table = cluster.engine(0).ask(&["cluster", "status"]);
    assert!(table.contains(" failed ") && !table.contains("unreachable"), "{table}");
    cluster.drain().iter().for_each(|ended| ended.assert_balanced());
}

#[test]
fn a_node_with_a_truncated_log_does_not_vote_until_repaired() {
    let mut cluster = Cluster::with(3, LONG_WINDOW);
    publish(cluster.engine(0), FIRST..FIRST + 10);
    cluster.drain_one(2).assert_balanced();
    publish(cluster.engine(0), FIRST + 10..FIRST + 20);
    (0..2).for_each(|node| cluster.kill(node));
    let (file, position) = find(&cluster, 1, FIRST + 10);
    file.set_len(position).unwrap();
    (1..3).for_each(|node| cluster.start(node));
    cluster.engine(1).wait_until("the loss", |status| failure(status).contains("does not vote"));
    cluster.engine(2).wait_until("a campaign", |status| status["cluster"]["role"] == "candidate");
    cluster.start(0);
    let ids: Vec<u64> = (FIRST..FIRST + 20).collect();
    cluster.wait_for_all(&ids);
    cluster.engine(1).wait_until("the node to vote again", |status| failure(status).is_empty());
    (0..3).for_each(|node| assert_eq!(cluster.read(node).ids, ids));
    cluster.drain().iter().for_each(|ended| ended.assert_balanced());
}

#[test]
fn a_running_node_restores_a_truncated_segment_that_nothing_reads() {
    let cluster = Cluster::of(3);
    publish_three_entries(&cluster);
    let (file, position) = find(&cluster, 1, FIRST + 15);
    file.set_len(position).unwrap();
    // A busy machine can cause an election, whose write finds the truncation first.
    let is_restored = |line: &String| line.contains("repaired corruption") || line.contains("has caught up");
    cluster.engine(1).wait_until("the repair", |_| cluster.engine(1).log().iter().any(is_restored));
    cluster.wait_for_all(&(0..30).collect::<Vec<_>>());
    cluster.read(1).assert_each_once(FIRST..FIRST + 30);
    cluster.drain().iter().for_each(|ended| ended.assert_balanced());
}

/// Mounts a small file system over a directory, and moves the directory's files onto it.
fn small_disk_over(path: PathBuf) -> Result<Mounted, String> {
    let read = |file: fs::DirEntry| (file.path(), fs::read(file.path()).unwrap());
    let files: Vec<_> = fs::read_dir(&path).unwrap().flatten().map(read).collect();
    let mounted = Mounted::at(path, 9 << 20)?;
    files.into_iter().for_each(|(path, bytes)| fs::write(path, bytes).unwrap());
    Ok(mounted)
}

#[test]
fn a_full_disk_heals_when_a_reload_lowers_the_retention() {
    const EVENTS: usize = 10_000;
    let mut cluster = Cluster::with(1, "dedup: {window_ms: 1000}\n");
    cluster.reconfigure(0, "storage: {", "storage: {compression: none, ");
    cluster.drain_one(0).assert_balanced();
    let _disk = match small_disk_over(cluster.directory(0).join("log/@cluster/@main")) {
        Ok(disk) => disk,
        Err(why) => return skipped("a_full_disk_heals_when_a_reload_lowers_the_retention", &why),
    };
    cluster.start(0);
    let engine = cluster.engine(0);
    let sender = connect(engine.tcp_port());
    let frames = frame_with_ack(Priority::Medium, None, "orders/a", &[7; 1000]).repeat(EVENTS);
    let (mut writer, mut reader) = (sender.try_clone().unwrap(), Reader::new(&sender));
    let writing = std::thread::spawn(move || writer.write_all(&frames).unwrap());
    let reading = std::thread::spawn(move || reader.read(EVENTS).acks);
    let is_full = |status: &Value| status["disk_troubles"].to_string().contains("No space left");
    engine.wait_until("a full disk", is_full);
    let config = fs::read_to_string(cluster.directory(0).with_extension("yaml")).unwrap();
    engine.rewrite_config(&config.replace("cluster: {", "cluster: {retention_bytes: 4194304, "));
    engine.ask(&["reload"]);
    writing.join().unwrap();
    assert!(reading.join().unwrap().iter().all(|ack| ack.status == DURABLE));
    engine.wait_until("the recovery", |status| !is_full(status));
    assert_eq!(verify(&cluster).0, Some(0));
    cluster.drain().iter().for_each(|ended| ended.assert_balanced());
}
