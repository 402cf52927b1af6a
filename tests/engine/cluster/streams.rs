//! Tests a node's replicated stream: its compression, the raft log's limit, catching up, and repairs.

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use eventstream_client::{Delivery, Start, Subscriber, Subscription};
use eventstream_core::frame::{FrameHeader, Priority, encode};
use eventstream_tests::client::{WAIT_TIMEOUT, connect};

use super::disks::{FIRST, find_in, publish_three_entries, verify};
use super::nodes::{Cluster, outcome};

fn stream(cluster: &Cluster, node: usize) -> PathBuf {
    cluster.directory(node).join("log/@cluster/@main")
}

fn segments(directory: &Path) -> Vec<PathBuf> {
    let mut paths = Vec::from_iter(fs::read_dir(directory).unwrap().flatten().map(|file| file.path()));
    paths.retain(|path| path.extension().is_some_and(|extension| extension == "segment"));
    paths.sort_unstable();
    paths
}

fn size(directory: &Path) -> u64 {
    segments(directory).iter().filter_map(|path| Some(path.metadata().ok()?.len())).sum()
}

fn corrupt(cluster: &Cluster, node: usize, id: u64) {
    let (file, position) = find_in(&stream(cluster, node), id);
    file.write_all_at(&[1], position).unwrap();
}

/// Returns the offsets of the first events on a node, and `None` for each gap.
fn offsets(cluster: &Cluster, node: usize, count: usize) -> Vec<Option<u64>> {
    let subscriber = Subscriber::new(
        &format!("127.0.0.1:{}", cluster.engine(node).tcp_port()),
        Subscription::new("orders/#").start(Start::Earliest),
    );
    let offset = |delivery| match delivery {
        Ok(Delivery::Event(event)) => event.offset,
        Ok(Delivery::Gap(_)) => None,
        other => panic!("{other:?}"),
    };
    subscriber.unwrap().take(count).map(offset).collect()
}

/// Sends events without asking for acks, and waits until a node has applied them.
fn flood(cluster: &Cluster, ids: std::ops::Range<u64>, payload: impl Fn(u64) -> Vec<u8>) {
    let mut frames = Vec::new();
    for id in ids.clone() {
        encode(&mut frames, &FrameHeader::new(Priority::Medium), b"orders/a", &payload(id));
    }
    let mut sender = connect(cluster.engine(0).tcp_port());
    sender.write_all(&frames).unwrap();
    cluster.engine(0).wait_until("the events", |status| status["cluster"]["next_offset"] == ids.end);
}

#[test]
fn a_node_that_the_raft_log_no_longer_reaches_catches_up_from_a_compressed_stream() {
    const READINGS: u64 = 20_000;
    // With 64 KiB each, these are twice the raft log's limit of 8 MiB.
    const BLOBS: u64 = 256;
    let mut cluster = Cluster::with(3, "dedup: {window_ms: 1000}\n");
    flood(&cluster, 0..10, |_| b"{}".into());
    cluster.drain_one(2).assert_balanced();
    // The varied words give the blocks a filter.
    let reading = |id: u64| format!("device {:x} is running", id.wrapping_mul(0x9e37_79b9_7f4a_7c15)).into();
    flood(&cluster, 10..READINGS, reading);
    let blob = |id| {
        Vec::from_iter(
            std::iter::repeat_with({
                let mut random = fastrand::Rng::with_seed(id);
                move || random.u8(..)
            })
            .take(60_000),
        )
    };
    flood(&cluster, READINGS..READINGS + BLOBS, blob);
    let is_cut = |node| size(&cluster.directory(node).join("cluster")) <= 10 << 20;
    cluster.engine(0).wait_until("the cut of the raft logs", |_| is_cut(0) && is_cut(1));
    let (code, text) = outcome(cluster.engine(0).command(&["cluster", "health"]));
    assert!(code == Some(3) && text.starts_with("degraded") && text.contains("node 3 "), "{text}");

    cluster.start(2);
    cluster.engine(0).wait_until("health", |_| outcome(cluster.engine(0).command(&["cluster", "health"])).0 == Some(0));
    assert!(cluster.engine(2).log().iter().any(|line| line.contains("no longer has")), "the raft log was enough");
    let (code, text) = verify(&cluster);
    assert_eq!(code, Some(0), "{text}");
    assert!(offsets(&cluster, 2, READINGS as usize).into_iter().eq((0..READINGS).map(Some)));
    cluster.drain_one(2).assert_balanced();
    let (_, text) = outcome(cluster.log_command(2, &["verify", "--stream", "replicated"]));
    assert!(text.contains(&format!("{} records", READINGS + BLOBS)) && !text.contains("MISSING"), "{text}");
    // A plain reading takes 104 bytes.
    assert!(size(&stream(&cluster, 2)) < BLOBS * 60_200 + READINGS * 70, "the readings are not compressed");
    cluster.drain().iter().for_each(|ended| ended.assert_balanced());
}

#[test]
fn nodes_repair_each_other_and_only_an_event_without_any_copy_is_a_gap() {
    let mut cluster = Cluster::of(3);
    publish_three_entries(&cluster);
    (0..3).for_each(|node| assert_eq!(cluster.read(node).ids.len(), 30));
    // A subscriber finds this one, in the segment that is being written.
    corrupt(&cluster, 1, FIRST + 7);
    cluster.read(1).assert_each_once(FIRST..FIRST + 30);
    cluster.drain_one(1).assert_balanced();
    fs::remove_dir_all(stream(&cluster, 1)).unwrap();
    cluster.start(1);
    cluster.engine(0).wait_until("the replay", |_| verify(&cluster).0 == Some(0));

    // The scrub finds these.
    (0..3).for_each(|node| cluster.drain_one(node).assert_balanced());
    for node in 0..3 {
        [FIRST + 15, FIRST + 20 + node as u64].into_iter().for_each(|id| corrupt(&cluster, node, id));
    }
    (0..3).for_each(|node| cluster.start(node));
    let expected = Vec::from_iter((0..30).map(|offset| (offset != 15).then_some(offset)));
    for node in 0..3 {
        cluster.engine(node).wait_until("the gap", |status| status.to_string().contains("cluster_gap"));
        assert_eq!(offsets(&cluster, node, 30), expected);
    }
    let (_, text) = verify(&cluster);
    assert!(text.contains("node 3 reports a gap in offsets 15 to 15") && !text.contains("is corrupt"), "{text}");
    cluster.drain().iter().for_each(|ended| ended.assert_balanced());
}

#[test]
fn events_that_a_power_failure_takes_from_all_streams_return_from_the_raft_log() {
    let mut cluster = Cluster::of(3);
    publish_three_entries(&cluster);
    (0..3).for_each(|node| assert_eq!(cluster.read(node).ids.len(), 30));
    for node in 0..3 {
        cluster.kill(node);
        // The kernel has written later pages, but not this one.
        let (file, position) = find_in(&stream(&cluster, node), FIRST + 12);
        file.write_all_at(&[0; 200], position).unwrap();
    }
    let (_, text) = outcome(cluster.log_command(0, &["export", "--stream", "replicated"]));
    assert_eq!(text.lines().filter(|line| line.contains("orders/a")).count(), 30, "{text}");
    (0..3).for_each(|node| cluster.start(node));
    cluster.wait_for_all(&(0..30).collect::<Vec<_>>());
    (0..3).for_each(|node| cluster.read(node).assert_each_once(FIRST..FIRST + 30));
    cluster.drain().iter().for_each(|ended| ended.assert_balanced());
}

#[test]
fn a_running_node_restores_a_deleted_segment() {
    let cluster = Cluster::of(2);
    publish_three_entries(&cluster);
    assert_eq!(cluster.read(1).ids.len(), 30);
    segments(&stream(&cluster, 1)).iter().for_each(|path| fs::remove_file(path).unwrap());
    cluster.engine(0).wait_until("the repair", |_| verify(&cluster).0 == Some(0));
    cluster.read(1).assert_each_once(FIRST..FIRST + 30);
    cluster.drain().iter().for_each(|ended| ended.assert_balanced());
}

#[test]
fn a_new_node_asks_for_a_restart_before_it_serves_a_removed_stream() {
    let mut cluster = Cluster::of(1);
    let with_stream = "streams: [{name: old, topics: [orders/a]}], segment_bytes";
    for (from, to) in [("segment_bytes", with_stream), (with_stream, "segment_bytes")] {
        cluster.drain_one(0).assert_balanced();
        cluster.reconfigure(0, from, to);
        cluster.start(0);
        cluster.engine(0).wait_until("an event in the named stream", |_| {
            crate::durables::publish(cluster.engine(0), "orders/a", &[b""]);
            size(&cluster.directory(0).join("log/@cluster/old")) > 0
        });
    }
    let node = cluster.prepare();
    let mut adding = cluster.engine(0).command(&["cluster", "add", "2", &cluster.address(node)]).spawn().unwrap();
    assert!(cluster.engine(node).wait_for_log("former stream old; restart it", WAIT_TIMEOUT).is_some());
    cluster.drain_one(node).assert_balanced();
    cluster.start(node);
    assert!(adding.wait().unwrap().success());
    let count = |node| outcome(cluster.engine(node).command(&["search", "orders/#", "--count"]));
    cluster.engine(0).wait_until("equal counts", |_| count(node) == count(0));
}
