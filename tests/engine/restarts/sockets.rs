//! An input's hosts stay in order while restarts and reloads change its sockets.

use std::net::{Ipv4Addr, UdpSocket};
use std::sync::mpsc;
use std::thread;

use eventstream_storage::log::Trust;
use eventstream_tests::data_directory::{DataDir, map_records};
use eventstream_tests::engine_process::{Engine, Setup};
use eventstream_tests::numbered::{Sender, missing_from, number_of};
use eventstream_tests::ports::free_ports;
use serde_json::Value;

use super::failures::{blocked_successor, wait_for_failures};
use super::{balanced, setup, take_over};

const HOSTS: u8 = 8;

/// Returns `count` sockets, which belong to the hosts in turn.
fn sources(count: u8) -> Vec<UdpSocket> {
    (0..count).map(|index| UdpSocket::bind((Ipv4Addr::new(127, 0, 0, 1 + index % HOSTS), 0)).unwrap()).collect()
}

fn datagram_counts(report: &Value) -> Vec<u64> {
    let agents =
        report["ingest"].as_array().unwrap().iter().filter(|it| it["agent"].as_str().unwrap().starts_with("udp"));
    agents.map(|agent| agent["datagrams"].as_u64().unwrap()).collect()
}

#[test]
fn each_host_stays_in_order_while_takeovers_change_the_sockets() {
    if !super::can_buffer("each_host_stays_in_order_while_takeovers_change_the_sockets") {
        return;
    }
    let dir = DataDir::new();
    let [port] = free_ports();
    let receiver = UdpSocket::bind("127.0.0.1:0").unwrap();
    let copy_address = receiver.local_addr().unwrap();
    let (copied, copies) = mpsc::channel();
    thread::spawn(move || {
        let mut buffer = [0; 256];
        while receiver.recv(&mut buffer).is_ok_and(|length| copied.send(number_of(&buffer[..length])).is_ok()) {}
    });
    let with = |count: u32, spread: &str| {
        setup(&dir).config(&format!(
            "layout: {{shards: {count}}}\nudp: {{sockets: {count}, spread: {spread}, receive_buffer_bytes: 128MiB}}\n\
             inputs: [{{udp_port: {port}, format: datagram, topic: lines, copy_to: [{{address: '{copy_address}'}}]}}]\n"
        ))
    };
    let mut engine = with(3, "port").start();
    let sender = Sender::repeating(vec![b'.'; 20], sources(HOSTS), (Ipv4Addr::LOCALHOST, port).into(), 2000);
    let use_all_sockets = |engine: &Engine| {
        let before = datagram_counts(&engine.status());
        engine.wait_until("all sockets", |report| {
            datagram_counts(report).iter().zip(&before).all(|(new, old)| new > old)
        });
    };
    take_over(&mut engine, &with(4, "address"));
    use_all_sockets(&engine);
    let (failing, _pipe) = blocked_successor(&dir, &with(2, "address"));
    failing.kill();
    wait_for_failures(&engine, 1);
    use_all_sockets(&engine);
    take_over(&mut engine, &with(1, "port"));
    let sent = sender.stop();
    balanced(engine.drain());
    let log = dir.path().join("log/default");
    let (numbers, _) = map_records(&log, Trust::Nothing, |record| number_of(record.event().payload()));
    for (place, numbers) in [("log", &numbers), ("copies", &copies.try_iter().collect())] {
        let is_in_order = |host| numbers.iter().filter(|number| *number % u64::from(HOSTS) == host).is_sorted();
        assert!(!numbers.is_empty() && (0..u64::from(HOSTS)).all(is_in_order), "{place}: {numbers:?}");
    }
    assert_eq!(missing_from(numbers, sent), [0_u64; 0]);
}

#[test]
fn a_host_and_a_statsd_input_use_one_socket_across_reloads() {
    let [port] = free_ports();
    let base = "udp: {sockets: 4, spread: address}\n";
    let engine = Setup::default().config(base).start();
    let sources = sources(8 * HOSTS);
    let used_count = |step: u8| {
        let before = datagram_counts(&engine.status());
        let sent = sources.iter().step_by(step.into()).filter(|it| it.send_to(b"a:1|g", ("127.0.0.1", port)).is_ok());
        let total = before.iter().sum::<u64>() + sent.count() as u64;
        let report = engine.wait_until("the datagrams", |report| datagram_counts(report).iter().sum::<u64>() == total);
        datagram_counts(&report).iter().zip(&before).filter(|(new, old)| new > old).count()
    };
    for (decoder, socket_count) in [("syslog", 4), ("statsd", 1), ("syslog", 4)] {
        engine.rewrite_config(&format!("{base}inputs: [{{udp_port: {port}, decode: {decoder}, topic: t}}]\n"));
        engine.ask(&["reload"]);
        assert_eq!([used_count(HOSTS), used_count(1)], [1, socket_count], "one host, then all, with {decoder}");
    }
    balanced(engine.drain());
}
