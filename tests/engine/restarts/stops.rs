//! A stop, a pause and a restart keep every accepted event, whatever it is waiting for.

use std::fs;
use std::io::Write as _;
use std::net::{TcpStream, UdpSocket};
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use eventstream_storage::disk::RealDisk;
use eventstream_storage::format::LetterQueue;
use eventstream_storage::letters::HeldLetters;
use eventstream_storage::log::Trust;
use eventstream_tests::binaries;
use eventstream_tests::client::{WAIT_TIMEOUT, connect};
use eventstream_tests::data_directory::{DataDir, map_records};
use eventstream_tests::engine_process::{Engine, Setup, count, finding, sum};
use eventstream_tests::numbered::{missing_from, number_of};
use eventstream_tests::ports::free_ports;
use eventstream_tests::subscriber::Subscriber;
use rustix::process::{Signal, kill_process};
use serde_json::{Value, json};

use super::service::restart;
use super::take_over;
use crate::cluster::nodes::Cluster;
use crate::durables::publish;

/// Number of datagrams that fit in the smallest default socket buffer.
const DATAGRAMS: u64 = 100;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Condition {
    PausedDisk,
    FullDisk,
    SlowHandler,
    BusySenders,
    NoQuorum,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Action {
    Stop,
    Pause,
    Restart,
}

/// A UDP input and a TCP input, and the means to send numbered messages to them.
struct Inputs {
    ports: [u16; 2],
    socket: UdpSocket,
}

impl Inputs {
    fn new() -> Self {
        Self { ports: free_ports(), socket: UdpSocket::bind("127.0.0.1:0").unwrap() }
    }

    fn config(&self) -> String {
        let [udp, tcp] = self.ports;
        format!(
            "inputs: [{{udp_port: {udp}, format: datagram, topic: orders/a}}, \
             {{tcp_port: {tcp}, format: lines, topic: orders/a}}]\n"
        )
    }

    /// Sends datagrams, and waits until the engine has read them.
    fn send(&self, engine: &Engine, numbers: Range<u64>) {
        let received = |report: &Value| count(report, "/datagrams/socket_received");
        let mut expected = received(&engine.status());
        for some in Vec::from_iter(numbers).chunks(DATAGRAMS as usize) {
            for number in some {
                self.socket.send_to(format!("{number:0100}").as_bytes(), ("127.0.0.1", self.ports[0])).unwrap();
            }
            expected += some.len() as u64;
            engine.wait_until("the datagrams", |report| received(report) >= expected);
        }
    }

    /// Writes lines, which may stay in the socket buffers. The connection stays open.
    fn write(&self, numbers: Range<u64>) -> TcpStream {
        let mut stream = connect(self.ports[1]);
        stream.write_all(String::from_iter(numbers.map(|number| format!("{number:020}\n"))).as_bytes()).unwrap();
        stream
    }
}

fn with_slow_handler(setup: Setup, delay_ms: u64) -> Setup {
    setup.binary(&binaries::example("faulty_application")).environment("DELAY_MS", &delay_ms.to_string())
}

fn logged(directory: &Path) -> Vec<u64> {
    map_records(&directory.join("log/default"), Trust::Nothing, |record| number_of(record.event().payload())).0
}

fn dead_letters(directory: &Path) -> Vec<u64> {
    let mut numbers = Vec::new();
    for queue in LetterQueue::ALL {
        let (held, _) =
            HeldLetters::of(Arc::new(RealDisk), &directory.join("dlq").join(queue.as_str()), queue).unwrap();
        let mut reader = held.reader().unwrap();
        while let Some(letter) = reader.read().unwrap() {
            numbers.push(number_of(letter.event().payload()));
        }
    }
    numbers
}

fn run_case(condition: Condition, action: Action) {
    let mut dir = DataDir::new();
    let inputs = Inputs::new();
    // One of two nodes is no majority.
    let cluster = (condition == Condition::NoQuorum).then(|| {
        let mut cluster = Cluster::of(2);
        for node in 0..2 {
            cluster.drain_one(node).assert_balanced();
        }
        cluster
    });
    let directory = cluster.as_ref().map_or_else(|| dir.path(), |cluster| cluster.directory(0));
    let storage = match cluster {
        Some(_) => fs::read_to_string(directory.with_extension("yaml")).unwrap(),
        None => dir.storage(""),
    };
    let start = |dir: &mut DataDir| {
        let parent = dir.path().parent().unwrap().to_owned();
        let _ = fs::remove_file(parent.join("notify"));
        let setup = Setup::default()
            .wrapped_by(&["python3", "-c", include_str!("service.py"), parent.to_str().unwrap()])
            .config(&format!("{storage}{}drain: {{timeout_ms: 1000}}\n", inputs.config()))
            .environment("EVENTSTREAM_DISK_FAULT", &dir.next_run());
        if condition == Condition::SlowHandler { with_slow_handler(setup, 5) } else { setup }.start()
    };
    let mut engine = start(&mut dir);
    match condition {
        // Each write takes longer than the drain's timeout.
        Condition::PausedDisk => dir.fault("slow_ms=1500"),
        Condition::FullDisk => dir.fault("write=ENOSPC,only=log/default"),
        _ => {}
    }
    if action == Action::Pause {
        engine.set_state("paused");
    }
    inputs.send(&engine, 0..DATAGRAMS);
    // The handler would need 30 s for the smaller number.
    let line_count = if condition == Condition::BusySenders && action != Action::Pause { 30_000 } else { 2000 };
    let first_of = |sender: u64| DATAGRAMS + sender * line_count;
    let _senders = [0, 1, 2].map(|sender| inputs.write(first_of(sender)..first_of(sender + 1)));
    let mut resume_disk = || {
        if condition == Condition::PausedDisk {
            dir.fault("");
        }
    };
    match action {
        Action::Stop => {
            kill_process(engine.pid(), Signal::TERM).unwrap();
            resume_disk();
            engine.exited().assert_balanced();
            engine = start(&mut dir);
        }
        Action::Pause => {
            let report = engine.wait_until("the backlog", |report| count(report, "/stages/backlog") == DATAGRAMS);
            assert_eq!(count(&report, "/events/accepted"), DATAGRAMS, "the TCP senders wait");
            engine.set_state("running");
        }
        Action::Restart => restart(&engine, resume_disk),
    }
    dir.fault("");
    let exited = engine.drain();
    exited.assert_balanced();
    assert_eq!(finding(&exited.report, "stop_lost_data").or(finding(&exited.report, "restart_lost_data")), None);
    let letters = dead_letters(&directory);
    let has_letters = matches!(condition, Condition::SlowHandler | Condition::NoQuorum);
    assert!(has_letters || letters.is_empty(), "{} dead letters", letters.len());
    let missing = missing_from(logged(&directory).into_iter().chain(letters), first_of(3));
    assert!(missing.is_empty(), "{} are missing, from {} on", missing.len(), missing[0]);
    assert!(!directory.join("unstored-0").exists(), "the saved events are removed once they are stored");
}

#[test]
fn a_stop_a_pause_and_a_restart_lose_nothing_under_any_condition() {
    use Condition::{BusySenders, FullDisk, NoQuorum, PausedDisk, SlowHandler};
    for action in [Action::Stop, Action::Pause, Action::Restart] {
        std::thread::scope(|scope| {
            for condition in [PausedDisk, FullDisk, SlowHandler, BusySenders, NoQuorum] {
                // A failure names its thread.
                let case = std::thread::Builder::new().name(format!("{action:?} with {condition:?}"));
                case.spawn_scoped(scope, move || run_case(condition, action)).unwrap();
            }
        });
    }
}

#[test]
fn a_stop_that_cannot_save_its_events_fails_and_the_next_start_reports_it() {
    let mut dir = DataDir::new();
    let inputs = Inputs::new();
    let setup = Setup::default().config(&(dir.storage("") + &inputs.config()));
    let engine = setup.clone().environment("EVENTSTREAM_DISK_FAULT", &dir.next_run()).start();
    dir.fault("write=EIO");
    inputs.send(&engine, 0..DATAGRAMS);
    let exited = engine.drain();
    assert_eq!((exited.status.code(), exited.count("/events/lost/log_disk")), (Some(3), DATAGRAMS));
    let report = setup.start().wait_until("the finding", |report| finding(report, "stop_lost_data").is_some());
    assert_eq!(finding(&report, "stop_lost_data"), Some("Lost: 100 events that could not be stored."));
}

#[test]
fn a_second_signal_ends_the_wait_for_a_slow_handler() {
    let dir = DataDir::new();
    let inputs = Inputs::new();
    let config = format!("{}{}drain: {{timeout_ms: 600000}}\n", dir.storage(""), inputs.config());
    let engine = with_slow_handler(Setup::default(), 100).config(&config).start();
    // The handler would need 100 s.
    inputs.send(&engine, 0..1000);
    // Two signals of one kind could be merged.
    [Signal::TERM, Signal::INT].into_iter().for_each(|signal| kill_process(engine.pid(), signal).unwrap());
    let exited = engine.exited();
    // A stalled machine can miss the last chance to write the dead letters, which the exit code must then show.
    let missing = missing_from(logged(&dir.path()).into_iter().chain(dead_letters(&dir.path())), 1000);
    assert!(missing.is_empty() || !exited.status.success(), "{:#?}", exited.log);
}

#[test]
fn a_takeover_passes_the_backlog_of_a_slow_handler_on_in_order() {
    let dir = DataDir::new();
    let inputs = Inputs::new();
    let setup = super::setup(&dir).control("burst_ms: 60000").config(&inputs.config());
    let mut engine = with_slow_handler(setup.clone(), 100).start();
    inputs.send(&engine, 0..1000);
    let old = take_over(&mut engine, &setup);
    inputs.send(&engine, 1000..1100);
    let new = engine.drain();
    new.assert_balanced();
    let passed_count = count(&old, "/events/handed_over");
    assert!(passed_count > 0 && new.count("/events/inherited") == passed_count, "{:#}", new.report["ledger"]);
    assert_eq!(new.report["restart"]["previous_run_lost_events"], 0);
    assert_eq!(logged(&dir.path()), Vec::from_iter(0..1100));
}

#[test]
fn a_stop_after_a_paused_takeover_reads_the_tcp_senders() {
    let dir = DataDir::new();
    let inputs = Inputs::new();
    let setup = super::setup(&dir).config(&inputs.config());
    let mut engine = setup.clone().start();
    engine.set_state("paused");
    inputs.send(&engine, 0..10);
    take_over(&mut engine, &setup);
    let _sender = inputs.write(10..5000);
    engine.drain().assert_balanced();
    assert_eq!(missing_from(logged(&dir.path()), 5000), [0; 0]);
}

#[test]
fn a_stop_keeps_its_handler_running_rather_than_overflow_the_dead_letter_queue() {
    let dir = DataDir::new();
    let inputs = Inputs::new();
    let limits = "drain: {timeout_ms: 1000}\ndlq: {shed_disk_bytes: 8MiB}\nlimits: {frame_bytes: 128KiB}\n";
    let config = format!("{}{}{limits}", dir.storage(""), inputs.config());
    let engine = with_slow_handler(Setup::default(), 1).control("burst_ms: 60000").config(&config).start();
    engine.set_state("paused");
    let padding = " ".repeat(900);
    for number in 0..12_000 {
        inputs.socket.send_to(format!("{padding}{number:0100}").as_bytes(), ("127.0.0.1", inputs.ports[0])).unwrap();
        if number % 50 == 49 {
            engine.wait_until("the datagrams", |report| count(report, "/datagrams/socket_received") > number);
        }
    }
    let exited = engine.drain();
    exited.assert_balanced();
    assert_eq!((exited.count("/dlq/evicted"), exited.count("/dlq/held") > 0), (0, true));
    assert_eq!(missing_from(logged(&dir.path()).into_iter().chain(dead_letters(&dir.path())), 12_000), [0; 0]);
}

#[test]
fn a_stop_of_one_node_waits_for_a_slow_leader_instead_of_storing_events_twice() {
    let inputs = Inputs::new();
    let mut cluster = Cluster::of(3);
    for node in 0..3 {
        cluster.drain_one(node).assert_balanced();
    }
    let mut engines = Vec::from_iter((0..3).map(|node| {
        let config = fs::read_to_string(cluster.directory(node).with_extension("yaml")).unwrap();
        let config = if node == 0 { config + &inputs.config() } else { config };
        with_slow_handler(Setup::default(), 10).config(&config).start()
    }));
    engines[0].wait_until("a leader", |status| status["cluster"]["leader"].is_u64());
    // One batch, which takes longer than `drain.timeout_ms`.
    let _sender = inputs.write(0..800);
    let exited = engines.remove(0).drain();
    exited.assert_balanced();
    assert_eq!(exited.count("/dlq/held"), 0);
}

#[test]
fn the_backlog_of_a_slow_handler_shrinks_to_dead_letters_in_a_lasting_overload() {
    let dir = DataDir::new();
    let inputs = Inputs::new();
    let config = format!("{}{}drain: {{timeout_ms: 1000}}\n", dir.storage(""), inputs.config());
    let engine = with_slow_handler(Setup::default(), 50).control("burst_ms: 500").config(&config).start();
    // Shedding only new events would leave these waiting for 100 s.
    engine.set_state("paused");
    inputs.send(&engine, 0..2000);
    engine.set_state("running");
    let sent = std::cell::Cell::new(2000);
    engine.wait_until("a short backlog", |report| {
        let first = sent.replace(sent.get() + DATAGRAMS);
        inputs.send(&engine, first..sent.get());
        count(report, "/stages/backlog") < 500
    });
    let exited = engine.drain();
    exited.assert_balanced();
    assert_eq!(sum(&exited.report, "/events/lost"), 0);
    assert_eq!(missing_from(logged(&dir.path()).into_iter().chain(dead_letters(&dir.path())), sent.get()), [0; 0]);
}

#[test]
fn a_paused_engine_reads_acks_and_counts_the_time_in_its_state() {
    let dir = DataDir::new();
    let engine = Setup::default().config(&dir.storage("")).start();
    let durable = json!({"sub": 1, "filter": "a", "durable": "books", "max_in_flight": 1});
    let mut subscriber = Subscriber::subscribed(engine.tcp_port(), durable);
    publish(&engine, "a", &[b"1", b"2"]);
    let first = subscriber.event();
    let before = engine.status()["seconds"].as_f64().unwrap();
    engine.set_state("paused");
    subscriber.ack(1, &[first.offset]).unwrap();
    assert!(subscriber.received_within(WAIT_TIMEOUT).is_some(), "the ack makes space for the second event");
    let report = engine.status();
    let entered = report["seconds"].as_f64().unwrap() - report["state_seconds"].as_f64().unwrap();
    assert!(entered > before / 2.0, "the pause began at {entered} s, after {before} s");
    engine.drain().assert_balanced();
}
