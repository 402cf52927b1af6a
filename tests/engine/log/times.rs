//! An event is stored with the time at which it arrived, however long it then waits.

use std::net::UdpSocket;
use std::ops::RangeInclusive;
use std::time::Duration;

use eventstream_core::clock::unix_now;
use eventstream_storage::log::Trust;
use eventstream_tests::data_directory::{DataDir, map_records};
use eventstream_tests::engine_process::{Engine, Setup, count};
use rustix::process::{Signal, kill_process};

use super::frame_without_ack;

/// The rounding of a stored time, plus the error of converting it between clocks.
const ERROR_NS: u64 = 2_000_000;

/// Sends ten datagrams over 200 ms, and returns the time in which each has arrived.
fn send(engine: &Engine) -> Vec<RangeInclusive<u64>> {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    let send_one = |id| {
        let before_ns = unix_now();
        socket.send_to(&frame_without_ack(id), ("127.0.0.1", engine.udp_port())).unwrap();
        let after_ns = unix_now();
        std::thread::sleep(Duration::from_millis(20));
        before_ns - ERROR_NS..=after_ns + ERROR_NS
    };
    (0..10).map(send_one).collect()
}

#[test]
fn a_datagram_that_waited_in_the_socket_has_the_time_of_its_arrival() {
    let dir = DataDir::new();
    let engine = Setup::default().config(&dir.storage("")).start();
    kill_process(engine.pid(), Signal::STOP).unwrap();
    let arrivals = send(&engine);
    kill_process(engine.pid(), Signal::CONT).unwrap();
    engine.wait_until("all events", |status| count(status, "/events/accepted") == 10);
    engine.drain().assert_balanced();
    let (times, _) = map_records(&dir.path().join("log/default"), Trust::Nothing, |record| record.time_ns);
    assert_eq!(times.len(), arrivals.len());
    assert!(times.iter().zip(&arrivals).all(|(time, arrival)| arrival.contains(time)), "{times:?} {arrivals:?}");
}
