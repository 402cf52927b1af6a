//! Two users' equal ids are two events, and each user's resend is a duplicate, wherever the first copy is kept.

use std::collections::BTreeSet;
use std::io::Write as _;
use std::net::UdpSocket;
use std::ops::Range;

use eventstream_client::{Endpoint, Message, Priority, Status};
use eventstream_core::frame::{Class, FrameHeader, encode};
use eventstream_core::user::UserTag;
use eventstream_storage::ReplayOrder;
use eventstream_storage::letters::LetterFilter;
use eventstream_storage::log::Trust;
use eventstream_tests::client::{WAIT_TIMEOUT, connect, wait_for};
use eventstream_tests::data_directory::{DataDir, map_records};
use eventstream_tests::engine_process::{Setup, count};
use eventstream_tests::handler::FnHandler;
use eventstream_tests::local;
use eventstream_tests::users::Users;
use eventstream_worker::Outcome;

use super::publisher;
use crate::cluster::nodes::Cluster;

const WINDOW: &str = "dedup: {window_ms: 3600000}\n";
const NEW: (Status, bool) = (Status::Durable, false);
const DUPLICATE: (Status, bool) = (Status::Durable, true);

/// Returns a users file, and the tokens of its three users.
fn shops() -> (Users, [String; 3]) {
    let users = Users::new();
    let tokens = ["north", "south", "west"].map(|name| users.add(name, &["--publish", "orders/#"]));
    (users, tokens)
}

/// Publishes one order for each id, and returns the status that all of them get, and whether they are duplicates.
#[track_caller]
fn order(port: u16, token: &str, ids: Range<u128>, payload_bytes: usize) -> (Status, bool) {
    let publisher = publisher(&Endpoint::new(format!("127.0.0.1:{port}")).token(token));
    let payload = vec![b'x'; payload_bytes];
    let message = |id: u128| Message::new("orders/new", &payload[..]).priority(Priority::Medium).id(id.to_be_bytes());
    let receipts = Vec::from_iter(ids.map(|id| publisher.publish(message(id)).unwrap()));
    let acks = receipts.iter().map(|receipt| receipt.wait_for(WAIT_TIMEOUT).expect("an ack in time").unwrap());
    let mut outcomes = Vec::from_iter(acks.map(|ack| (ack.status, ack.is_duplicate)));
    outcomes.dedup();
    assert_eq!(outcomes.len(), 1, "{outcomes:?}");
    outcomes[0]
}

fn stored_users(dir: &DataDir) -> Vec<UserTag> {
    let (users, findings) = map_records(&dir.path().join("log/default"), Trust::Nothing, |record| record.user());
    assert!(!findings.is_damage(), "{findings}");
    users
}

#[test]
fn ids_keep_their_users_after_a_crash_and_after_compression() {
    // The small orders are a flood, which may be written as blocks. The large one needs a large slot.
    const ORDERS: [(Range<u128>, usize); 2] = [(0..1000, 200), (1000..1001, 100_000)];
    let (users, tokens) = shops();
    let dir = DataDir::new();
    let setup = |storage| Setup::default().config(&(users.section("") + WINDOW + &dir.storage(storage)));
    let expect = |port, tokens: &[String], outcome| {
        std::thread::scope(|scope| {
            for token in tokens {
                scope.spawn(move || ORDERS.map(|(ids, bytes)| assert_eq!(order(port, token, ids, bytes), outcome)));
            }
        });
    };
    let engine = setup("").start();
    expect(engine.tcp_port(), &tokens[..2], NEW);
    expect(engine.tcp_port(), &tokens[..2], DUPLICATE);
    engine.kill();

    let engine = setup("compress_after_ms: 100").start();
    expect(engine.tcp_port(), &tokens[..2], DUPLICATE);
    engine.wait_until("the compression", |status| {
        let storage = &status["storage"];
        storage["compression_saved_bytes"].as_u64() > Some(0) && storage["compression_backlog_segments"] == 0
    });
    engine.kill();

    let engine = setup("").start();
    expect(engine.tcp_port(), &tokens[..2], DUPLICATE);
    expect(engine.tcp_port(), &tokens[2..], NEW);
    engine.drain().assert_balanced();
    assert_eq!(stored_users(&dir).len(), 3 * 1001);
}

#[test]
fn a_frame_has_the_user_that_its_connection_had_when_it_was_sent() {
    let (users, [north, south, _]) = shops();
    let dir = DataDir::new();
    let engine = Setup::default().config(&(users.section("") + &dir.storage(""))).start();
    let mut frame = Vec::new();
    encode(&mut frame, &FrameHeader { id: Some([7; 16]), ..FrameHeader::new(Priority::Medium) }, b"orders/new", b"1");
    // One read finds all of these. The third frame is a duplicate of the first.
    let mut bytes = Vec::new();
    for token in [&north, &south, &north] {
        let request = format!(r#"{{"token": "{token}"}}"#);
        encode(&mut bytes, &FrameHeader::new(Priority::Medium), b"$esc/auth", request.as_bytes());
        bytes.extend_from_slice(&frame);
    }
    let mut stream = connect(engine.tcp_port());
    stream.write_all(&bytes).unwrap();
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    socket.send_to(&frame.repeat(2), ("127.0.0.1", engine.udp_port())).unwrap();
    engine.wait_until("all events", |status| count(status, "/events/accepted") == 5);
    drop(stream);
    engine.drain().assert_balanced();
    let stored = stored_users(&dir);
    let distinct = BTreeSet::from_iter(stored.iter().copied());
    assert_eq!((stored.len(), distinct.len(), distinct.first()), (3, 3, Some(&UserTag::UDP)));
}

#[test]
fn a_dead_letter_and_its_replay_keep_their_user() {
    let (users, [north, south, west]) = shops();
    let dir = DataDir::new();
    let start = |is_failing: bool| {
        let handlers = move |_: Class, _: usize| {
            FnHandler::new(
                move |_, _| if is_failing { Outcome::Reject("requested by the test") } else { Outcome::Done },
            )
        };
        let config = local::config(&(users.section("") + WINDOW + &dir.storage("")));
        let engine = eventstream_control::engine::Engine::builder().config(config).handlers(handlers).start().unwrap();
        (engine.control().ports().tcp.unwrap(), engine)
    };
    let (port, engine) = start(true);
    assert_eq!(order(port, &west, 0..3, 10), (Status::DeadLettered, false));
    // A purge releases the ids.
    assert_eq!(engine.control().dead_letters().unwrap().purge(None, &LetterFilter::default()), Ok(3));
    for token in [&north, &south, &west] {
        assert_eq!(order(port, token, 0..3, 10), (Status::DeadLettered, false));
    }
    assert!(engine.drain().ledger.balanced);

    let (port, engine) = start(false);
    assert_eq!(order(port, &north, 0..3, 10), (Status::DeadLettered, true));
    let control = engine.control();
    let letters = control.dead_letters().unwrap();
    letters.replay(ReplayOrder { queue: None, filter: LetterFilter::default(), per_s: None }).unwrap();
    wait_for(&control, "the replay to finish", |_| !letters.replay_status().unwrap().running);
    assert_eq!(letters.replay_status().unwrap().processed, 9);
    assert_eq!(order(port, &south, 0..3, 10), DUPLICATE);
    assert!(engine.drain().ledger.balanced);
    let stored = stored_users(&dir);
    assert_eq!((stored.len(), BTreeSet::from_iter(stored).len()), (9, 3));
}

#[test]
fn ids_keep_their_users_in_a_cluster_while_a_member_is_down() {
    // With its id, time, topic and header, this is the largest frame. It also makes each node write a checkpoint.
    const LARGEST_BYTES: usize = (1 << 20) - 16 - 8 - "orders/new".len() - 3;
    let (users, [north, south, west]) = shops();
    let mut cluster = Cluster::with(3, (users.section("") + WINDOW).leak());
    for node in 0..3 {
        assert!(cluster.engine(node).wait_for_log("the same replicated streams", WAIT_TIMEOUT).is_some());
    }
    let order_at = |cluster: &Cluster, node, token, ids| order(cluster.engine(node).tcp_port(), token, ids, 10);
    assert_eq!(order_at(&cluster, 0, &north, 0..10), NEW);
    assert_eq!(order_at(&cluster, 1, &south, 0..10), NEW);
    assert_eq!(order_at(&cluster, 2, &north, 0..10), DUPLICATE);
    assert_eq!(order(cluster.engine(0).tcp_port(), &north, 10..11, LARGEST_BYTES), NEW);

    let leader = cluster.leader();
    let others = [(leader + 1) % 3, (leader + 2) % 3];
    cluster.kill(leader);
    assert_eq!(order_at(&cluster, others[0], &south, 0..10), DUPLICATE);
    assert_eq!(order_at(&cluster, others[1], &south, 10..11), NEW);

    // After this, no running node has heard from the former leader.
    others.into_iter().for_each(|node| cluster.kill(node));
    others.into_iter().for_each(|node| cluster.start(node));
    assert_eq!(order_at(&cluster, others[0], &north, 0..11), DUPLICATE);
    assert_eq!(order_at(&cluster, others[1], &south, 0..11), DUPLICATE);
    assert_eq!(order_at(&cluster, others[0], &west, 0..11), NEW);
}
