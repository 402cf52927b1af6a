//! Partitions the leader's host from the network. Local topics keep working, and replicated events arrive after the
//! partition heals.
//!
//! To measure it with a release build, run:
//!
//! `EVENTSTREAM_TEST_PROGRAMS=$PWD/target/release CLUSTER_CUT_SECONDS=30 cargo test --package eventstream-tests --test
//! engine partition -- --nocapture`

use std::io::Write as _;
use std::net::UdpSocket;
use std::ops::Range;
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use eventstream_core::frame::Priority;
use eventstream_support::Error;
use eventstream_support::testbed::in_namespace;
use eventstream_support::testbed::network::Network;
use eventstream_tests::acks::{Reader, frame_with_ack};
use eventstream_tests::client::connect;
use eventstream_tests::engine_process::Engine;
use eventstream_tests::publisher::{DEAD_LETTERED, DUPLICATE, DURABLE, PROCESSED, payload_of};
use eventstream_tests::subscriber::Subscriber;
use eventstream_tests::{chosen, skipped};

use super::datagram;
use super::nodes::{Cluster, LONG_WINDOW};
use super::recovery::publish;
use super::senders::Senders;

/// Number of events that a local publisher sends before waiting for their acks.
const BURST: usize = 64;
/// Replicated datagrams per second. They are sent in bursts, `DATAGRAM_PAUSE` apart.
const DATAGRAMS: u64 = 4000;
const DATAGRAM_PAUSE: Duration = Duration::from_millis(5);

/// Publishes bursts on an unreplicated topic, waiting for each to be acked and delivered. Returns the rate and latency
/// as text.
fn publish_locally(port: u16, (topic, priority, status): (&str, Priority, u8), time: Duration) -> String {
    let (mut publisher, mut subscriber) = (connect(port), Subscriber::connect(port));
    subscriber.subscribe(&format!(r#"{{"sub": 1, "filter": "{topic}"}}"#));
    let (mut acks, burst) = (Reader::new(&publisher), frame_with_ack(priority, None, topic, &[0; 64]).repeat(BURST));
    let (began, mut times) = (Instant::now(), Vec::new());
    while began.elapsed() < time {
        let sent = Instant::now();
        publisher.write_all(&burst).unwrap();
        assert!(acks.read(BURST).acks.iter().all(|ack| ack.status == status));
        subscriber.events(BURST);
        times.push(sent.elapsed());
    }
    times.sort_unstable();
    let rate = (times.len() * BURST) as f64 / began.elapsed().as_secs_f64();
    format!("{topic} {rate:.0} events/s, p99 {:.2?}", times[times.len() * 99 / 100])
}

/// Sends replicated datagrams with these IDs, while also publishing local events.
fn load(engine: &Engine, ids: Range<u64>) -> String {
    let (port, time) = (engine.tcp_port(), Duration::from_secs((ids.end - ids.start) / DATAGRAMS));
    scope(|scope| {
        let kinds = [("realtime", Priority::High, PROCESSED), ("logged", Priority::Medium, DURABLE)];
        let publishers = kinds.map(|kind| scope.spawn(move || publish_locally(port, kind, time)));
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        for id in ids {
            socket.send_to(&datagram(id, "orders/a"), ("127.0.0.1", engine.udp_port())).unwrap();
            if id % (DATAGRAMS * DATAGRAM_PAUSE.as_millis() as u64 / 1000) == 0 {
                sleep(DATAGRAM_PAUSE);
            }
        }
        publishers.map(|publisher| publisher.join().unwrap()).join("; ")
    })
}

#[test]
fn a_host_that_is_cut_off_serves_its_own_topics_and_loses_no_replicated_event() {
    const TEST: &str = "a_host_that_is_cut_off_serves_its_own_topics_and_loses_no_replicated_event";
    let network = match Network::create(3) {
        Err(Error::NotPermitted(why)) => return skipped(TEST, &why),
        network => network.unwrap_or_else(|error| panic!("{error}")),
    };
    let cluster =
        Cluster::on_hosts(&network, 3, [LONG_WINDOW, "topics: [{name: realtime, class: realtime}]\n"].concat().leak());
    let (host, count) = (cluster.leader(), chosen("CLUSTER_CUT_SECONDS", 2) * DATAGRAMS);
    let engine = cluster.engine(host);
    let on_host = || {
        println!("connected: {}", load(engine, 0..count));
        network.connect(host, false).unwrap();
        let waiting = Senders::start(vec![engine.tcp_port()], 1000);
        println!("cut off:   {}", load(engine, count..2 * count));
        let status = engine.wait_until("no leader", |status| status["cluster"]["leader"].is_null());
        assert!(status["cluster"]["next_offset"].as_u64() <= Some(count), "a minority has logged events");
        network.connect(host, true).unwrap();
        let sent: Vec<u64> = waiting.wait().into_iter().chain(0..2 * count).collect();
        print!("{}", engine.ask(&["dlq", "replay", "--reason", "no_quorum"]));
        engine.wait_until("all events", |status| status["cluster"]["next_offset"].as_u64() >= Some(sent.len() as u64));
        cluster.wait_until_equal();
        cluster.read(host).assert_each_once(sent);
    };
    in_namespace(network.namespace(host), on_host).unwrap();
    cluster.drain().iter().for_each(|ended| ended.assert_balanced());
}

#[test]
fn a_duplicate_beside_an_event_without_an_id_is_acknowledged() {
    let cluster = Cluster::with(1, LONG_WINDOW);
    publish(cluster.engine(0), 0..1);
    let mut sender = connect(cluster.engine(0).tcp_port());
    let frames = [Some(0), None].map(|id| frame_with_ack(Priority::Medium, id, "orders/a", &payload_of(0)));
    sender.write_all(&frames.concat()).unwrap();
    let mut acks = Reader::new(&sender).read(2).acks;
    acks.sort_unstable();
    assert_eq!([acks[0].status, acks[1].status], [DURABLE | DUPLICATE, DURABLE]);
    cluster.drain().iter().for_each(|ended| ended.assert_balanced());
}

#[test]
fn a_backlog_that_is_too_old_to_check_becomes_dead_letters_unless_it_has_no_ids() {
    const TEST: &str = "a_backlog_that_is_too_old_to_check_becomes_dead_letters_unless_it_has_no_ids";
    let network = match Network::create(3) {
        Err(Error::NotPermitted(why)) => return skipped(TEST, &why),
        network => network.unwrap_or_else(|error| panic!("{error}")),
    };
    let cluster = Cluster::on_hosts(&network, 3, "dedup: {window_ms: 1000}\n");
    let leader = cluster.leader();
    let away = (leader + 1) % 3;
    let publish_at_leader =
        |ids| in_namespace(network.namespace(leader), || publish(cluster.engine(leader), ids)).unwrap();
    network.connect(away, false).unwrap();
    cluster.engine(away).wait_until("no leader", |status| status["cluster"]["leader"].is_null());
    let mut sender = in_namespace(network.namespace(away), || connect(cluster.engine(away).tcp_port())).unwrap();
    let frames = [Some(0), None, Some(1)].map(|id| frame_with_ack(Priority::Medium, id, "orders/a", &payload_of(0)));
    sender.write_all(&frames.concat()).unwrap();
    publish_at_leader(0..2);
    // The leader expires IDs after two windows, the next time that it logs an event.
    sleep(Duration::from_millis(2200));
    publish_at_leader(2..3);
    network.connect(away, true).unwrap();
    let mut acks = Reader::new(&sender).read(3).acks;
    acks.sort_unstable();
    assert_eq!(acks.iter().map(|ack| ack.status).collect::<Vec<_>>(), [DEAD_LETTERED, DURABLE, DEAD_LETTERED]);
    cluster.engine(away).wait_until("four events", |status| status["cluster"]["next_offset"] == 4);
    let ended = cluster.drain();
    ended.iter().for_each(|ended| ended.assert_balanced());
    assert_eq!(ended[away].count("/events/dead_lettered/rejected"), 2);
}
