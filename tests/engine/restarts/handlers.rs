//! A program that calls `run_cli` has the whole product, and its handlers keep their state through restarts.

use std::collections::BTreeMap;
use std::fs;
use std::net::UdpSocket;
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};

use eventstream_support::process::capture;
use eventstream_support::wait;
use eventstream_tests::client::WAIT_TIMEOUT;
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::numbered::total;
use eventstream_tests::ports::free_ports;
use eventstream_tests::{binaries, http};
use rustix::fs::{CWD, Mode, mkfifoat};

use super::failures::{blocked_successor, wait_for_failures};
use super::{balanced, setup, take_over};
use crate::handlers::{stored, telemetry};
use crate::privileges::threads::threads;

/// Sends five readings from each of 40 devices.
fn generate(port: u16) {
    let address = format!("127.0.0.1:{port}");
    capture(Command::new(binaries::example("telemetry")).args(["generate", &address, "40", "5"])).unwrap();
}

#[test]
fn counts_stay_exact_through_a_reload_takeovers_and_a_restart() {
    let dir = DataDir::new();
    let setup = telemetry(setup(&dir), &dir).config("workers: {transactional: 4}\n").with_http();
    let mut engine = setup.start();
    let (port, is_over, mut reports) = (engine.tcp_port(), AtomicBool::new(false), Vec::new());
    generate(port);
    assert!(http::get(engine.http_port(), "/metrics").unwrap().body.contains("\neventstream_events_emitted_total "));
    let (engine, runs) = std::thread::scope(|scope| {
        let load = scope.spawn(|| std::iter::from_fn(|| (!is_over.load(Relaxed)).then(|| generate(port))).count());
        engine.ask(&["reload"]);
        let (successor, _pipe) = blocked_successor(&dir, &setup);
        successor.kill();
        wait_for_failures(&engine, 1);
        for _ in 0..2 {
            generate(port);
            reports.push(take_over(&mut engine, &setup));
        }
        is_over.store(true, Relaxed);
        (engine, load.join().unwrap() as u64 + 4)
    });
    reports.push(balanced(engine.drain()));
    let engine = setup.start();
    generate(engine.tcp_port());
    reports.push(balanced(engine.drain()));

    let mut counts = BTreeMap::<_, u64>::new();
    for (device, payload) in stored(&dir, "count/") {
        let count = counts.entry(device).or_default();
        *count += 1;
        assert!(payload.starts_with(&format!("{count} ")), "{payload} is number {count}");
    }
    assert_eq!(Vec::from_iter(counts.into_values()), [5 * runs; 40]);
    assert_eq!(total(&reports, "/events/emitted"), 200 * runs + stored(&dir, "alarm/").len() as u64);
}

#[test]
fn each_key_stays_in_order_on_one_of_four_workers_through_a_takeover() {
    const SYMBOLS: [&str; 12] = ["A", "AA", "AAPL", "BRK.B", "C", "F", "GE", "GOOG", "IBM", "MSFT", "T", "XOM"];
    let dir = DataDir::new();
    let [port] = free_ports();
    let input = format!("{{udp_port: {port}, format: datagram, topic: 'device/{{key}}', key: {{bytes: 6}}}}");
    let setup = telemetry(setup(&dir), &dir).config(&format!("workers: {{transactional: 4}}\ninputs: [{input}]\n"));
    let mut engine = setup.start();
    let sent = AtomicUsize::new(0);
    let is_over = AtomicBool::new(false);
    let send_more = || {
        let until = sent.load(Relaxed) + 500;
        assert!(wait::until(WAIT_TIMEOUT, 5, || sent.load(Relaxed) >= until));
    };
    let first = std::thread::scope(|scope| {
        scope.spawn(|| {
            let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
            let deadline = Instant::now() + 2 * WAIT_TIMEOUT;
            while !is_over.load(Relaxed) && Instant::now() < deadline {
                for symbol in SYMBOLS {
                    let message = format!("{symbol:6} {}", sent.fetch_add(1, Relaxed));
                    socket.send_to(message.as_bytes(), ("127.0.0.1", port)).unwrap();
                }
                std::thread::sleep(Duration::from_millis(4));
            }
        });
        send_more();
        let first = take_over(&mut engine, &setup);
        send_more();
        is_over.store(true, Relaxed);
        first
    });
    let reports = [first, balanced(engine.drain())];
    let mut counts = stored(&dir, "count/");
    counts.sort_by(|(one, _), (other, _)| one.cmp(other));
    // A count that continues shows that the symbol has kept its worker, whose handler has loaded it.
    let rounds = sent.into_inner() / SYMBOLS.len();
    let model = SYMBOLS.iter().enumerate().flat_map(|(index, symbol)| {
        (0..rounds).map(move |round| (symbol.to_string(), format!("{} {}", round + 1, round * SYMBOLS.len() + index)))
    });
    assert_eq!(counts, Vec::from_iter(model));
    let busy = reports[1]["workers"].as_array().unwrap().iter().filter(|worker| worker["busy_ns"] != 0);
    assert!(busy.count() > 1, "{:#}", reports[1]["workers"]);
}

/// Makes the example block when it opens this file.
fn pipe(dir: &DataDir, name: &str) -> PathBuf {
    let path = dir.path().with_file_name(name);
    mkfifoat(CWD, &path, Mode::RWXU).unwrap();
    path
}

#[test]
fn a_factory_has_no_capabilities_and_a_late_save_is_a_failure() {
    let dir = DataDir::new();
    let setup = telemetry(setup(&dir), &dir).config("drain: {timeout_ms: 900}\n");
    let loaded = pipe(&dir, "devices-batch-0");
    // With shards, any of these workers may get the devices.
    for worker in 0..4 {
        pipe(&dir, &format!("devices-transactional-{worker}.new"));
    }
    let old = setup.launch();
    let writer = fs::File::create(&loaded).unwrap();
    assert_eq!(threads(&old)["factory"].capabilities, 0);
    fs::remove_file(loaded).unwrap();
    drop(writer);
    let old = old.ready();
    generate(old.tcp_port());
    let new = setup.start();
    assert_eq!(old.exited().status.code(), Some(3));
    let restart = &balanced(new.drain())["restart"];
    assert!(restart["has_unsaved_handlers"] == true && restart["gap_seconds"].as_f64() > Some(0.9), "{restart}");
}
