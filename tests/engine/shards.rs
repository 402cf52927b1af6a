//! Order and deduplication hold across shards. `cargo xtask verify shards` runs many other tests with shards too.

use std::io::Write as _;
use std::net::UdpSocket;

use eventstream_core::frame::Priority;
use eventstream_storage::log::Trust;
use eventstream_tests::acks::{Reader, frame_with_ack, wire_id};
use eventstream_tests::client::connect;
use eventstream_tests::data_directory::{DataDir, map_records};
use eventstream_tests::engine_process::{Engine, Setup, count, sum};
use eventstream_tests::ports::free_ports;

/// Number of source ports. One of four sockets gets none of them once in 25 million runs.
const FLOWS: usize = 64;
const ID_COUNT: u64 = 7000;
const IDS_PER_DATAGRAM: usize = 64;

fn frames(ids: &[u64]) -> Vec<u8> {
    ids.iter().flat_map(|id| frame_with_ack(Priority::Medium, Some(*id), "t", &id.to_be_bytes())).collect()
}

/// Sends `ids` from the sockets in turn, and waits for their outcomes.
fn send(engine: &Engine, sockets: &[UdpSocket], ids: &[u64]) {
    let completed = |status: &_| sum(status, "/events/processed") + count(status, "/events/duplicate");
    let expected = completed(&engine.status()) + ids.len() as u64;
    for (socket, ids) in sockets.iter().cycle().zip(ids.chunks(IDS_PER_DATAGRAM)) {
        socket.send_to(&frames(ids), ("127.0.0.1", engine.udp_port())).unwrap();
    }
    engine.wait_until("the outcomes", |status| completed(status) == expected);
}

#[test]
fn an_id_is_stored_once_and_in_order_whichever_shards_receive_it() {
    let (dir, sockets) = (DataDir::new(), [(); FLOWS].map(|()| UdpSocket::bind("127.0.0.1:0").unwrap()));
    let config = |shards: u32| {
        let sources = "udp: {sockets: 4}\ntcp: {agents: 3}";
        format!("{}layout: {{shards: {shards}}}\n{sources}\n", dir.storage(""))
    };
    let start =
        |shards| Setup::default().taking_over(&dir.path().with_extension("sock")).config(&config(shards)).start();
    let (engine, ids) = (start(4), Vec::from_iter(0..ID_COUNT));
    // Half of the ids fit in a socket buffer of the kernel's default size.
    ids.chunks(ids.len() / 2).for_each(|ids| send(&engine, &sockets[..1], ids));
    send(&engine, &sockets, &ids);
    let status = engine.status();
    let busy = status["workers"].as_array().unwrap().iter().filter(|worker| worker["busy_ns"] != 0);
    assert_eq!(busy.count(), 4, "{status:#}");

    let successor = start(16);
    for ids in ids.chunks(ids.len() / 16) {
        let mut client = connect(successor.tcp_port());
        client.write_all(&frames(ids)).unwrap();
        Reader::new(&client).read(ids.len()).assert_each_once(ids.len() as u64);
    }
    for exited in [engine.exited(), successor.drain()] {
        exited.assert_balanced();
        assert_eq!(exited.count("/events/duplicate"), ids.len() as u64);
    }
    let (stored, _) = map_records(&dir.path().join("log/default"), Trust::Nothing, |record| record.event().id());
    assert!(stored.into_iter().eq(ids.into_iter().map(|id| Some(wire_id(id)))));
}

#[test]
fn the_lines_of_a_feed_keep_one_order_among_shards() {
    const COUNT: u64 = 2000;
    let dir = DataDir::new();
    let ports: [u16; 2] = free_ports();
    let [one, other] = ports.map(|port| format!("{{udp_port: {port}, format: datagram, topic: f, id: {{bytes: 8}}}}"));
    let config = format!("layout: {{shards: 4}}\nudp: {{sockets: 4}}\ninputs: [{one}, {other}]\n");
    let engine = Setup::default().config(&(dir.storage("") + &config)).start();
    // Several sockets would divide these senders among them.
    let sockets = ["127.0.0.2:0", "127.0.0.5:0"].map(|address| UdpSocket::bind(address).unwrap());
    for number in 1..=COUNT {
        for (socket, port) in sockets.iter().zip(ports) {
            socket.send_to(&number.to_be_bytes(), ("127.0.0.1", port)).unwrap();
        }
        if number.is_multiple_of(200) {
            engine.wait_until("the copies", |status| count(status, "/events/duplicate") == number);
        }
    }
    let status = engine.status();
    let busy = status["workers"].as_array().unwrap().iter().filter(|worker| worker["busy_ns"] != 0);
    assert_eq!(busy.count(), 1, "{status:#}");
    engine.drain().assert_balanced();
    let (stored, _) =
        map_records(&dir.path().join("log/default"), Trust::Nothing, |record| record.event().payload().to_vec());
    assert!(stored.into_iter().eq((1..=COUNT).map(u64::to_be_bytes)));
}
