//! Recovery from a permanent loss of quorum: the surviving node becomes a new cluster.

use std::io::Write as _;
use std::ops::Range;

use eventstream_client::{Delivery, Error, Position, Start, Subscriber, Subscription};
use eventstream_core::frame::Priority;
use eventstream_tests::acks::{Reader, frame_with_ack};
use eventstream_tests::client::connect;
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::Engine;
use eventstream_tests::publisher::{DUPLICATE, DURABLE, payload_of};

use super::nodes::{Cluster, LONG_WINDOW, outcome};

pub const RECOVER: [&str; 3] = ["cluster", "recover", "--accept-loss"];

/// Publishes events in order. Returns the number of duplicates among them.
pub fn publish(engine: &Engine, ids: Range<u64>) -> usize {
    let frames: Vec<_> =
        ids.map(|id| frame_with_ack(Priority::Medium, Some(id), "orders/a", &payload_of(id))).collect();
    let mut sender = connect(engine.tcp_port());
    sender.write_all(&frames.concat()).unwrap();
    let acks = Reader::new(&sender).read(frames.len()).acks;
    assert!(acks.iter().all(|ack| ack.status & !DUPLICATE == DURABLE));
    acks.iter().filter(|ack| ack.status & DUPLICATE != 0).count()
}

/// Returns the epoch and offset of a subscription's first event.
fn first_event(engine: &Engine, subscription: Subscription) -> Result<(u32, u64), Error> {
    let mut subscriber = Subscriber::new(&format!("127.0.0.1:{}", engine.tcp_port()), subscription)?;
    match subscriber.next().expect("the subscription is open")? {
        Delivery::Event(event) => Ok((event.epoch, event.offset.expect("the event has an offset"))),
        other => panic!("{other:?}"),
    }
}

/// Returns the log ids of the offsets 299 and 300.
fn log_ids(engine: &Engine) -> [String; 2] {
    let subscription = Subscription::new("orders/#").group("keys").with_runs();
    let ids = Subscriber::new(&format!("127.0.0.1:{}", engine.tcp_port()), subscription).unwrap().log_ids();
    [299, 300].map(|offset| ids.at(offset).unwrap().to_string())
}

fn from(epoch: u32, offset: u64) -> Subscription {
    Subscription::new("orders/#").start(Start::At(Position { stream: "replicated".into(), epoch, offset }))
}

#[test]
fn a_recovered_node_keeps_its_state_and_rejects_the_old_nodes() {
    let mut cluster = Cluster::with(3, LONG_WINDOW);
    publish(cluster.engine(0), 0..300);
    assert_eq!(
        first_event(cluster.engine(cluster.leader()), from(1, 120).stream("replicated").durable("billing")).unwrap(),
        (1, 120)
    );
    let old_ids = log_ids(cluster.engine(cluster.leader()));
    cluster.wait_until_equal();
    let (code, text) = outcome(cluster.offline(0, &RECOVER));
    assert!(code == Some(2) && text.contains("in use by"), "{text}");

    // The others acknowledge events that the first node never gets.
    cluster.kill(0);
    publish(cluster.engine(1), 1000..1100);
    (1..3).for_each(|node| cluster.kill(node));
    let (code, text) = outcome(cluster.offline(0, &RECOVER[..2]));
    assert!(code == Some(1) && text.contains("before offset 300\nNot recovered"), "{text}");
    let (code, text) = outcome(cluster.offline(0, &RECOVER));
    assert!(code == Some(0) && text.contains("epoch 2 begins at offset 300"), "{text}");
    cluster.start(0);
    assert_eq!(publish(cluster.engine(0), 250..500), 50);

    cluster.start(1);
    let is_refused =
        |status: &serde_json::Value| status["cluster"].to_string().contains("the cluster was recovered without node 2");
    cluster.engine(1).wait_until("the refusal", is_refused);
    cluster.kill(1);

    // Nodes that join later serve both epochs, even as the leader.
    (0..2).for_each(|_| cluster.add());
    cluster.transfer_leadership_to(3);
    assert_eq!(publish(cluster.engine(4), 200..600), 300);
    cluster.drain_one(4).assert_balanced();
    cluster.start(4);
    cluster.wait_for_all(&(0..600).collect::<Vec<_>>());
    for node in [0, 3, 4] {
        assert_eq!(cluster.read_recovered(node, 300).ids, (0..600).collect::<Vec<_>>());
        let first = |epoch, offset| first_event(cluster.engine(node), from(epoch, offset));
        assert_eq!([first(1, 299), first(1, 300), first(2, 350)].map(Result::unwrap), [(1, 299), (2, 300), (2, 350)]);
        let lost = first(1, 350);
        assert!(matches!(lost, Err(Error::SubscriptionRefused { first_valid: Some((2, 300)), .. })), "{lost:?}");
    }
    let ids = log_ids(cluster.engine(cluster.leader()));
    assert!(ids[0] == old_ids[0] && ids[1] != old_ids[1], "{old_ids:?} became {ids:?}");
    let durable = Subscription::new("orders/#").durable("billing");
    assert_eq!(first_event(cluster.engine(cluster.leader()), durable).unwrap(), (1, 120));
    cluster.drain().iter().for_each(|ended| ended.assert_balanced());
}

#[test]
fn a_cluster_is_restored_from_a_backup_of_its_leader() {
    let mut cluster = Cluster::with(3, LONG_WINDOW);
    cluster.transfer_leadership_to(0);
    publish(cluster.engine(0), 0..300);
    first_event(cluster.engine(0), from(1, 120).stream("replicated").durable("billing")).unwrap();
    let backup = DataDir::new();
    let mut acknowledged = 300;
    for _ in 0..3 {
        let engine = cluster.engine(0);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                (0..20).for_each(|batch| {
                    assert_eq!(publish(engine, acknowledged + batch * 200..acknowledged + (batch + 1) * 200), 0)
                })
            });
            engine.ask(&["backup", backup.path().to_str().unwrap()]);
            let (code, text) = outcome(cluster.log_command(0, &["verify"]));
            assert_eq!(code, Some(0), "{text}");
        });
        acknowledged += 4000;
    }
    let before_backup = acknowledged - 4000;

    (0..3).for_each(|node| cluster.kill(node));
    std::fs::remove_dir_all(cluster.directory(0)).unwrap();
    std::fs::rename(backup.path(), cluster.directory(0)).unwrap();
    let (code, text) = outcome(cluster.offline(0, &RECOVER));
    assert!(code == Some(0) && text.contains("epoch 2 begins"), "{text}");
    cluster.start(0);
    assert_eq!(publish(cluster.engine(0), 0..before_backup) as u64, before_backup);
    publish(cluster.engine(0), before_backup..acknowledged);
    cluster.add();
    cluster.wait_for_all(&(0..acknowledged).collect::<Vec<_>>());
    let durable = Subscription::new("orders/#").durable("billing");
    assert_eq!(first_event(cluster.engine(cluster.leader()), durable).unwrap(), (1, 120));
    cluster.drain().iter().for_each(|ended| ended.assert_balanced());
}
