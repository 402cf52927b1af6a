//! A node's disk flips bits, loses the end of the log, or fills up.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;

use eventstream::frame::Priority;
use eventstream_tests::acks::{Reader, frame_with_ack, wire_id};
use eventstream_tests::client::connect;
use eventstream_tests::mounted::Mounted;
use eventstream_tests::publisher::DURABLE;
use eventstream_tests::skipped;
use serde_json::Value;

use super::nodes::{Cluster, MANY_IDS, outcome};
use super::recovery::publish;

/// Ids that occur nowhere else in a segment.
const FIRST: u64 = 0x1234_5678_0000;

/// Opens the segment with an event's id, and returns the id's position.
fn find(cluster: &Cluster, node: usize, id: u64) -> (File, u64) {
    let mut paths: Vec<_> =
        fs::read_dir(cluster.directory(node).join("cluster")).unwrap().flatten().map(|file| file.path()).collect();
    paths.sort_unstable();
    let found = paths.into_iter().rev().find_map(|path| {
        let position = fs::read(&path).ok()?.windows(16).position(|bytes| bytes == wire_id(id))?;
        Some((File::options().write(true).open(path).unwrap(), position as u64))
    });
    found.expect("the node has the event")
}

fn corrupt(cluster: &Cluster, node: usize, id: u64) {
    let (file, position) = find(cluster, node, id);
    file.write_all_at(&[1], position).unwrap();
}

fn verify(cluster: &Cluster) -> (Option<i32>, String) {
    outcome(cluster.engine(0).command(&["cluster", "verify"]))
}

fn failure(status: &Value) -> &str {
    status["cluster"]["failure"].as_str().unwrap_or_default()
}

#[test]
fn corruption_is_found_and_repaired_while_nodes_run_and_when_they_start() {
    let mut cluster = Cluster::with(3, MANY_IDS);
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
    cluster.engine(0).wait_until("the cause", |status| failure(status).contains("damaged"));
    (1..3).for_each(|node| cluster.start(node));
    cluster.wait_for_all(&ids);
    (0..3).for_each(|node| assert_eq!(cluster.read(node).ids, ids));
    cluster.drain().iter().for_each(|ended| ended.assert_balanced());
}

#[test]
fn a_node_with_a_truncated_log_does_not_vote_until_repaired() {
    let mut cluster = Cluster::with(3, MANY_IDS);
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

/// Moves a directory's files to a small disk that is mounted over it.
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
    cluster.drain_one(0).assert_balanced();
    let _disk = match small_disk_over(cluster.directory(0).join("cluster")) {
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
    engine.wait_until("a full disk", |status| failure(status).contains("No space left"));
    let config = fs::read_to_string(cluster.directory(0).with_extension("yaml")).unwrap();
    engine.rewrite_config(&config.replace("cluster: {", "cluster: {retention_bytes: 4194304, "));
    engine.ask(&["reload"]);
    writing.join().unwrap();
    assert!(reading.join().unwrap().iter().all(|ack| ack.status == DURABLE));
    engine.wait_until("the recovery", |status| failure(status).is_empty());
    cluster.drain().iter().for_each(|ended| ended.assert_balanced());
}
