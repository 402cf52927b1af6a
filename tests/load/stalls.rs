//! Order and completeness when the disk stalls while topics have windows or move, or while the engine stops.

use std::net::UdpSocket;
use std::ops::Range;
use std::process::Command;
use std::sync::LazyLock;
use std::thread::sleep;
use std::time::Duration;

use eventstream_support::process::capture;
use eventstream_tests::binaries;
use eventstream_tests::engine_process::{Engine, Setup, count};
use eventstream_tests::ports::free_ports;

use crate::accounts::search;
use crate::disk::Disk;
use crate::run_or_skip;

/// Number of 1 kB events that exceeds the log's buffers, the worker's feed and its window memory together.
const EVENTS: u64 = 30_000;

/// Returns a configuration with small log buffers, so that a short stall reaches the workers.
fn config(disk: &Disk, port: u16, more: &str) -> String {
    let directory = disk.data_directory();
    format!(
        "storage: {{directory: {}, buffer_bytes: 2MiB}}\n\
         inputs:\n- {{udp_port: {port}, format: datagram, topic: numbers}}\n{more}\n",
        directory.display()
    )
}

/// Sends numbered events, no faster than the engine reads them. They must be the only events that it accepts.
fn send(engine: &Engine, port: u16, numbers: Range<u64>) {
    // Order holds per shard, and another source port could select another shard.
    static SOCKET: LazyLock<UdpSocket> = LazyLock::new(|| UdpSocket::bind("127.0.0.1:0").unwrap());
    for number in numbers {
        SOCKET.send_to(format!("{number:<1000}").as_bytes(), ("127.0.0.1", port)).unwrap();
        if number % 1_000 == 999 {
            engine.wait_until("the events to be read", |report| count(report, "/events/accepted") > number);
        }
    }
}

fn assert_stored_in_order(engine: Engine, disk: &Disk) {
    engine.drain().assert_balanced();
    let mut command = Command::new(binaries::engine());
    command.args(["search", "numbers", "--payload", "--directory"]).arg(disk.data_directory());
    let numbers: Vec<u64> = capture(&mut command).unwrap().lines().map(|line| line.trim().parse().unwrap()).collect();
    let misplaced = numbers.iter().zip(0..).find(|(number, position)| *number != position);
    assert_eq!((numbers.len() as u64, misplaced), (EVENTS, None));
}

#[test]
fn windows_stay_complete_and_in_order() {
    run_or_skip(|| {
        for order in ["", "order: strict, "] {
            let (disk, [port]) = (Disk::create()?, free_ports());
            let topics = format!("topics: [{{name: numbers, class: batch, {order}window: {{max_events: 100}}}}]");
            let engine = Setup::default().config(&config(&disk, port, &topics)).start();
            let frozen = disk.freeze();
            send(&engine, port, 0..EVENTS);
            drop(frozen);
            assert_stored_in_order(engine, &disk);
        }
        Ok(())
    });
}

#[test]
fn a_topic_that_changes_class_stays_in_order() {
    run_or_skip(|| {
        let (disk, [port]) = (Disk::create()?, free_ports());
        let engine = Setup::default().config(&config(&disk, port, "")).start();
        let frozen = disk.freeze();
        send(&engine, port, 0..EVENTS / 2);
        engine.rewrite_config(&config(&disk, port, "topics: [{name: numbers, class: batch}]"));
        engine.ask(&["reload", "--strict"]);
        send(&engine, port, EVENTS / 2..EVENTS);
        drop(frozen);
        assert_stored_in_order(engine, &disk);
        Ok(())
    });
}

#[test]
fn rows_wait_outside_a_full_backlog_until_the_end_of_a_shutdown() {
    const SERIES: u64 = 100_000;
    run_or_skip(|| {
        let (disk, [port, statsd]) = (Disk::create()?, free_ports());
        let input = format!("- {{udp_port: {statsd}, decode: statsd, topic: statsd, flush: 200ms}}");
        let engine = Setup::default().control("backlog_bytes: 4MiB").config(&config(&disk, port, &input)).start();
        let frozen = disk.freeze();
        send(&engine, port, 0..EVENTS);
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        for first in (0..SERIES).step_by(1_000) {
            let lines: Vec<_> = (first..first + 1_000).map(|series| format!("s{series}:1|c")).collect();
            socket.send_to(lines.join("\n").as_bytes(), ("127.0.0.1", statsd)).unwrap();
            sleep(Duration::from_millis(10));
        }
        std::thread::scope(|scope| {
            scope.spawn(move || {
                sleep(Duration::from_secs(1));
                drop(frozen);
            });
            engine.drain().assert_balanced();
        });
        assert_eq!(search(&disk, &["statsd", "--sum", "value"])[0]["value"].as_f64(), Some(SERIES as f64));
        Ok(())
    });
}
