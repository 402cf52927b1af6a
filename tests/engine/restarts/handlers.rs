//! A program that calls `run_cli` has the whole product, and keeps its handler through takeovers.

use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::{Engine, count};
use eventstream_tests::{binaries, http};

use super::failures::{blocked_successor, wait_for_failures};
use super::{balanced, setup, take_over};

/// Sends two orders. The default handler would accept both.
fn assert_checks_orders(engine: &Engine) {
    let is_accepted = |order| {
        let mut send = std::process::Command::new(binaries::example("orders"));
        send.args(["send", "--address", &format!("127.0.0.1:{}", engine.tcp_port()), "orders/new", order]);
        send.output().unwrap().status.success()
    };
    assert_eq!(["7 apples", "apples"].map(is_accepted), [true, false], "{:#?}", engine.log());
}

#[test]
fn a_handler_survives_a_reload_a_failed_takeover_and_a_successful_one() {
    let dir = DataDir::new();
    let setup = setup(&dir).binary(&binaries::example("orders")).with_http();
    let mut engine = setup.start();
    engine.ask(&["reload"]);
    assert_checks_orders(&engine);
    assert!(http::get(engine.http_port(), "/metrics").unwrap().body.contains("\neventstream_events_accepted_total "));

    let (successor, _pipe) = blocked_successor(&dir, &setup);
    successor.kill();
    wait_for_failures(&engine, 1);
    assert_checks_orders(&engine);

    let first = take_over(&mut engine, &setup);
    assert_checks_orders(&engine);
    let counts = |report| ["/events/accepted", "/events/dead_lettered/rejected"].map(|path| count(&report, path));
    assert_eq!([first, balanced(engine.drain())].map(counts), [[4, 2], [2, 1]]);
}
