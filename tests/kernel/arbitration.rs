//! Tests a seeded A/B feed on two interfaces against a model of its events, gaps and losses.

use std::collections::BTreeSet;
use std::net::UdpSocket;
use std::time::Duration;

use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::Setup;
use eventstream_tests::subscriber::Subscriber;
use fastrand::Rng;
use serde_json::{Value, json};

use crate::two_links::{BOTH_INTERFACES, LINE_A, LINE_B, with_two_links};

const GROUP: (&str, u16) = ("239.0.0.1", 30_001);
const SESSION_PACKETS: usize = 400;
const LOSS_PERCENTS: [u8; 2] = [10, 29];

/// A MoldUDP64 packet, and the lines that lose it.
struct Packet {
    session: u8,
    number: u64,
    count: u16,
    is_lost: [bool; 2],
}

impl Packet {
    fn bytes(&self) -> Vec<u8> {
        [&[self.session; 10][..], &self.number.to_be_bytes(), &self.count.to_be_bytes()].concat()
    }

    fn is_missing(&self) -> bool {
        self.is_lost == [true; 2]
    }
}

fn session(session: u8, random: &mut Rng) -> Vec<Packet> {
    let mut next = 1;
    Vec::from_iter((0..SESSION_PACKETS).map(|index| {
        let (number, count) = (next, random.u16(1..20));
        next += u64::from(count);
        // Losses at the ends of a session are undetectable.
        let is_inside = (1..SESSION_PACKETS - 1).contains(&index);
        Packet { session, number, count, is_lost: LOSS_PERCENTS.map(|percent| is_inside && random.u8(..100) < percent) }
    }))
}

/// Returns the number of datagrams sent.
fn send(sockets: &[UdpSocket; 2], packets: &[Packet]) -> u64 {
    let mut sent_count = 0;
    for packet in packets {
        for (socket, _) in sockets.iter().zip(packet.is_lost).filter(|(_, is_lost)| !is_lost) {
            socket.send_to(&packet.bytes(), GROUP).unwrap();
            sent_count += 1;
        }
        std::thread::sleep(Duration::from_millis(1));
    }
    sent_count
}

fn missing_ranges(packets: &[Packet]) -> Vec<[u64; 2]> {
    let runs = packets.chunk_by(|one, next| one.is_missing() == next.is_missing()).filter(|run| run[0].is_missing());
    runs.map(|run| [run[0].number, run[0].number + run.iter().map(|it| u64::from(it.count)).sum::<u64>() - 1]).collect()
}

#[test]
fn a_feed_has_the_models_events_gaps_and_losses_across_a_reset_and_a_takeover() {
    with_two_links("a_feed_has_the_models_events_gaps_and_losses_across_a_reset_and_a_takeover", 1, |link| {
        let dir = DataDir::new();
        let inputs = [("a", LINE_A), ("b", LINE_B)].map(|(name, line)| {
            json!({
                "name": name, "udp_port": GROUP.1, "format": "datagram", "topic": "feed",
                "id": {"at": 10, "bytes": 8, "count": {"at": 18, "bytes": 2}},
                "multicast_groups": [GROUP.0], "multicast_interface": line.interface,
            })
        });
        let config = format!("{}xdp: {{frames: 4096}}\ninputs: {}\n", dir.storage(""), json!(inputs));
        let setup = Setup::default().listen("udp_address: '::'").config(&config).interface(BOTH_INTERFACES);
        let setup = setup.udp_port(8082).taking_over(&dir.path().with_extension("sock"));
        let mut random = Rng::with_seed(7);
        let packets = Vec::from_iter((1..=2).flat_map(|name| session(name, &mut random)));
        let sockets = [LINE_A, LINE_B].map(|line| line.socket(link));

        // The second session starts before the takeover, and continues during and after it.
        let (before, rest) = packets.split_at(SESSION_PACKETS + 50);
        let (during, after) = rest.split_at(rest.len() - 50);
        let old = setup.start();
        let mut sent_count = send(&sockets, before);
        let starting = setup.launch();
        sent_count += send(&sockets, during);
        let (engine, old) = (starting.ready(), old.exited());
        sent_count += send(&sockets, after);

        let read = |filter: &str, event_count| {
            let mut subscriber = Subscriber::connect(engine.tcp_port());
            subscriber.subscribe(&json!({"sub": 1, "filter": filter, "start": "earliest"}).to_string());
            Vec::from_iter(subscriber.events(event_count).into_iter().map(|event| event.payload))
        };
        let delivered = BTreeSet::from_iter(packets.iter().filter(|it| !it.is_missing()).map(Packet::bytes));
        assert_eq!(BTreeSet::from_iter(read("feed", delivered.len())), delivered);
        let mut expected = missing_ranges(&packets);
        let gaps = read("gaps/a", expected.len()).into_iter().map(|it| serde_json::from_slice::<Value>(&it).unwrap());
        let mut ranges = Vec::from_iter(gaps.map(|gap| ["first", "last"].map(|key| gap[key].as_u64().unwrap())));
        [&mut ranges, &mut expected].into_iter().for_each(|ranges| ranges.sort_unstable());
        assert_eq!(ranges, expected);
        let lost_on =
            |line: usize| packets.iter().filter(|it| it.is_lost[line]).map(|it| u64::from(it.count)).sum::<u64>();
        engine.wait_until("the loss of each line", |_| {
            let list: Value = serde_json::from_str(&engine.ask(&["senders", "--json"])).unwrap();
            [0, 1].map(|line| list["inputs"][line]["senders"][0]["lost_records"].as_u64().unwrap_or(0))
                == [0, 1].map(lost_on)
        });

        let new = engine.drain();
        [&old, &new].into_iter().for_each(|run| run.assert_balanced());
        assert!(old.count("/datagrams/consumed") > 0 && new.count("/datagrams/consumed") > 0);
        let total = |path: &str| old.count(path) + new.count(path);
        assert_eq!(total("/events/accepted"), sent_count + expected.len() as u64);
        assert_eq!(total("/events/duplicate"), sent_count - delivered.len() as u64);
        assert_eq!(total("/inputs/0/sequence/resets"), 1);
    });
}
