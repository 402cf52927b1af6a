//! An application's failures are visible.

use std::fs;
use std::net::UdpSocket;

use eventstream_support::wait;
use eventstream_tests::client::WAIT_TIMEOUT;
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::{Engine, Setup, count, finding};
use eventstream_tests::ports::reserved;
use eventstream_tests::{binaries, http};

use super::eventually;
use crate::restarts::failures::wait_for_failures;

struct Application {
    dir: DataDir,
    port: u16,
    /// One socket sends everything, so that it all reaches the same shard.
    sender: UdpSocket,
    setup: Setup,
}

impl Application {
    fn new(more: impl FnOnce(&DataDir) -> String) -> Self {
        let dir = DataDir::new();
        let port = reserved();
        let input = format!("{{udp_port: {port}, format: datagram, topic: 'md/{{key}}', key: {{bytes: 1}}}}");
        let setup = Setup::default()
            .binary(&binaries::example("faulty_application"))
            .environment("FAIL_FILE", dir.path().with_extension("fail").to_str().unwrap())
            .taking_over(&dir.path().with_extension("sock"))
            .config(&format!("inputs: [{input}]\ndrain: {{timeout_ms: 1000}}\n{}", more(&dir)));
        Self { dir, port, sender: UdpSocket::bind("127.0.0.1:0").unwrap(), setup }
    }

    fn send(&self, payload: &str) {
        self.sender.send_to(payload.as_bytes(), ("127.0.0.1", self.port)).unwrap();
    }

    /// Makes the factories of a successor and of `engine` fail.
    fn fail_takeover(&self, engine: &Engine) {
        fs::write(self.dir.path().with_extension("fail"), "").unwrap();
        assert_eq!(self.setup.launch().refused().0.code(), Some(2));
        wait_for_log(engine, "cannot resume");
    }

    fn repair(&self) {
        fs::remove_file(self.dir.path().with_extension("fail")).unwrap();
    }
}

#[track_caller]
fn wait_for_log(engine: &Engine, text: &str) {
    assert!(engine.wait_for_log(text, WAIT_TIMEOUT).is_some(), "{text}: {:#?}", engine.log());
}

fn stop_losses(engine: &Engine) -> String {
    let report = engine.wait_until("the finding", |report| finding(report, "stop_lost_data").is_some());
    finding(&report, "stop_lost_data").unwrap().to_owned()
}

#[test]
fn a_stop_while_the_factory_fails_counts_the_datagrams_for_the_next_start() {
    for application in [Application::new(|_| String::new()), Application::new(|dir| dir.storage(""))] {
        let engine = application.setup.start();
        application.fail_takeover(&engine);
        (0..7).for_each(|_| application.send("a waits"));
        let status = engine.command(&["status"]).output().unwrap();
        let successor = application.setup.launch().refused().1;
        for message in [String::from_utf8(status.stderr).unwrap(), successor] {
            assert!(message.contains("the file exists") && message.contains("datagrams"), "{message}");
        }
        let exited = engine.drain();
        let lost = ["socket_dropped", "socket_restart_dropped"].map(|name| exited.count(&format!("/datagrams/{name}")));
        assert_eq!((exited.status.code(), lost), (Some(2), [7, 7]), "{:#?}", exited.log);

        application.repair();
        let engine = application.setup.start();
        assert!(stop_losses(&engine).contains("7 datagrams"));
        engine.drain().assert_balanced();
        assert!(application.setup.start().status()["restart"].is_null(), "the losses are reported once");
    }
}

#[test]
fn a_repaired_factory_gets_the_waiting_datagrams_and_continues_its_counters() {
    let application = Application::new(|_| String::new());
    let engine = application.setup.clone().with_http().start();
    application.send("a first");
    wait_for_log(&engine, "handled a first");
    application.fail_takeover(&engine);
    application.send("a second");
    application.repair();
    wait_for_log(&engine, "handled a second");
    wait_for_failures(&engine, 1);
    let metrics = http::get(engine.http_port(), "/metrics").unwrap().body;
    for series in [
        r#"events_total{worker="transactional-0",feed="a"} 2"#,
        r#"best_price{worker="batch-0",side="ask"} +Inf"#,
        r#"best_price{worker="batch-0",side="bid"} -Inf"#,
        r#"best_price{worker="batch-0",side="\"mid\""} NaN"#,
    ] {
        assert!(metrics.contains(&format!("\neventstream_application_{series}\n")), "{series}: {metrics}");
    }
    assert_eq!(engine.status()["application"]["gauges"]["best_price"]["series"][0]["non_finite"], "+Inf");
    engine.drain().assert_balanced();
}

#[test]
fn only_a_takeover_by_the_stock_binary_warns() {
    let application = Application::new(|_| String::new());
    let stock = application.setup.clone().binary(binaries::engine());
    let mut engine = application.setup.start();
    for (successor, warns) in [(&application.setup, false), (&stock, true), (&stock, false)] {
        std::mem::replace(&mut engine, successor.start()).exited().assert_balanced();
        assert_eq!(engine.log().concat().contains("this binary has no handlers"), warns, "{:#?}", engine.log());
    }
}

#[test]
fn a_panic_outside_handle_is_caught() {
    let application = Application::new(|_| String::new());
    for setup in [application.setup.clone(), application.setup.clone().environment("POISONED", "1")] {
        let engine = setup.start();
        application.send("a poison");
        engine.wait_until("the finding", |report| finding(report, "handler_tick_failing").is_some());
        application.send("a next");
        wait_for_log(&engine, "handled a next");
        let exited = engine.drain();
        assert_eq!(
            (exited.status.code(), count(&exited.report, "/events/accepted")),
            (Some(0), 2),
            "{:#?}",
            exited.log
        );
    }
}

#[test]
fn a_dead_data_thread_ends_the_process() {
    let application = Application::new(|dir| dir.storage(""));
    let engine = application.setup.start();
    application.send("a kill");
    let exited = engine.exited();
    assert_eq!(exited.status.code(), Some(2), "{:#?}", exited.log);
    assert!(!exited.log.concat().contains("a handler has not returned"), "{:#?}", exited.log);
    assert!(stop_losses(&application.setup.start()).contains("has died"));
}

#[test]
fn strict_order_holds_for_the_topics_of_a_filter() {
    let topics = |name| format!("topics: [{{name: '{name}', class: transactional, order: strict}}]\n");
    let application = Application::new(|_| topics("md/+"));
    let engine = application.setup.start();
    ["a retry", "a next"].into_iter().for_each(|payload| application.send(payload));
    let handled = || Vec::from_iter(engine.log().into_iter().filter(|line| line.starts_with("handled")));
    eventually(|| handled().len() == 2);
    assert_eq!(handled(), ["handled a retry", "handled a next"]);
    engine.drain().assert_balanced();
}

#[test]
fn a_broadcast_reader_learns_of_a_slow_handler_even_before_its_first_event() {
    let memory = tempfile::tempdir_in("/dev/shm").unwrap();
    let buffer = format!("broadcast: [{{name: b, filter: md/b, directory: {}}}]\n", memory.path().display());
    let application = Application::new(|_| buffer);
    let engine = application.setup.start();
    let reader = eventstream_broadcast::Reader::open(memory.path().join("b.broadcast")).unwrap();
    assert_eq!(reader.delay(), None);
    let is_delayed = || {
        application.send("a slow");
        reader.delay().is_some()
    };
    assert!(wait::until(WAIT_TIMEOUT, 100, is_delayed), "no delay was reported");
    engine.wait_until("an empty queue", |report| count(report, "/ledger/events/in_flight") == 0);
    assert!(wait::until(WAIT_TIMEOUT, 10, || reader.delay().is_none()), "the delay has not ended");
    engine.drain().assert_balanced();
}
