//! The views name the engine's state and recover by themselves, and the live view neither skips nor repeats a line.

use std::net::{Ipv4Addr, UdpSocket};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

use eventstream_support::scenes::Router;
use eventstream_support::wait;
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::{Engine, Setup, finding};
use eventstream_tests::ports::{free_ports, reserved};
use rustix::process::{Signal, kill_process};
use serde_json::Value;

use super::browser::Browser;
use super::{open, search};

const LIVE: &str = "events?topic=syslog&words=line&range=1h&live=1";
/// Makes the page's clock jump by 15 s during the next search.
const SLOW_SEARCH: &str = "window.skewMs = 0; \
     performance.now = ((now) => () => now() + skewMs)(performance.now.bind(performance)); \
     window.fetch = ((fetch) => (url, options) => { if (url.pathname === '/events/data') skewMs ||= 15000; \
     return fetch(url, options); })(fetch)";

fn send(port: u16, text: &str) {
    let line = format!("<14>1 - web01 app - - - {text}");
    UdpSocket::bind("127.0.0.1:0").unwrap().send_to(line.as_bytes(), ("127.0.0.1", port)).unwrap();
}

/// Sends 25 numbered lines a second while `action` runs.
fn with_lines<T>(port: u16, name: &str, action: impl FnOnce() -> T) -> T {
    let (running, stopped) = channel::<()>();
    std::thread::scope(|scope| {
        scope.spawn(move || {
            let is_due = |_: &u32| stopped.recv_timeout(Duration::from_millis(40)) == Err(RecvTimeoutError::Timeout);
            (0..).take_while(is_due).for_each(|number| send(port, &format!("line {name}{number}")));
        });
        let _running = running;
        action()
    })
}

/// Checks that the live view comes to show the newest stored lines, and to count all of them.
fn assert_live_equals_the_log(browser: &mut Browser, engine: &Engine, port: u16, last: &str) {
    send(port, last);
    browser.wait_for_text("#events td.wide", last);
    let message =
        |line: &Value| serde_json::from_str::<Value>(line["payload"].as_str().unwrap()).unwrap()["message"].take();
    let stored = Vec::from_iter(search(engine, &["syslog", "--word", "line"]).iter().rev().map(message));
    let is_equal = wait::poll(Duration::from_secs(60), 30, || {
        let shown = browser.texts("#events td.wide");
        let status = browser.texts("#status").concat().replace(',', "");
        let is_equal = stored[..stored.len().min(200)] == shown && status == format!("{} events · live", stored.len());
        is_equal.then_some(()).ok_or((status, shown))
    });
    assert_eq!(is_equal, Ok(()), "{stored:?}");
}

fn assert_rows_can_be_used(browser: &mut Browser, port: u16) {
    with_lines(port, "c", || {
        browser.evaluate(
            "((row) => new MutationObserver(() => window.hasStayed ??= row.isConnected) \
             .observe(row.parentNode, {childList: true}))(document.querySelector('#events tbody tr'))",
        );
        browser.wait_for("window.hasStayed");
        browser.press_on("#events tbody");
        browser.wait_for_text("#events .detail", "line c");
        browser.drag("#events td.wide", 0.001, 0.5);
        browser.evaluate("window.status0 = document.querySelector('#status').textContent");
        browser.wait_for("document.querySelector('#status').textContent !== status0");
        assert_eq!(browser.evaluate("String(getSelection()).includes('ine c')"), true);
    });
    let clicked = browser.texts("#events td.wide").remove(0);
    browser.click("#events .around a");
    browser.wait_for_text("#events tr[aria-current]", &clicked);
}

/// Freezes the engine, so that its socket loses most of a burst.
fn assert_a_freeze_and_its_loss_are_named(browser: &mut Browser, engine: &Engine, port: u16) {
    kill_process(engine.pid(), Signal::STOP).unwrap();
    (0..2000).for_each(|_| send(port, "burst"));
    browser.wait_for_text("#engine", "it does not respond");
    browser.wait_for_text("#status", "Reconnecting");
    kill_process(engine.pid(), Signal::CONT).unwrap();
    browser.wait_for_text("#status", "· live");
    browser.visit("./");
    browser.wait_for_text("#findings .warning", ": Datagrams are being lost");
    assert_eq!(finding(&engine.status(), "datagrams_dropped"), None);
}

#[test]
fn views_recover_and_live_has_every_line() {
    let dir = DataDir::new();
    let [syslog, flows] = free_ports();
    let admin = reserved();
    let inputs = format!(
        "udp: {{receive_buffer_bytes: 262144}}\n\
         inputs: [{{udp_port: {syslog}, decode: syslog, topic: syslog}}, \
         {{udp_port: {flows}, decode: flow, topic: flows}}]\n"
    );
    let start = |storage: &str| Setup::default().http_port(admin).config(&(inputs.clone() + storage)).start();
    let engine = start("");
    let Some(mut browser) = open("views_recover_and_live_has_every_line", &engine, "") else { return };

    browser.wait_for_text("#shortcuts", "Nothing is stored");
    engine.drain().assert_balanced();
    let engine = start(&dir.storage("fsync_every_ms: 200"));
    browser.wait_for_text("#shortcuts", "No events in the last 24 hours");
    browser.evaluate(SLOW_SEARCH);
    browser.wait_for("skewMs > 0");
    send(syslog, "first");
    browser.wait_for_text("#shortcuts .legend", "info");

    browser.visit("links");
    browser.wait_for_text("#status", "No matching flow");
    Router::new(Ipv4Addr::LOCALHOST, flows).unwrap().send_usual().unwrap();
    browser.wait_for_text("#groups", "127.0.0.1");

    with_lines(syslog, "a", || {
        browser.visit(LIVE);
        browser.wait_for_text("#events", "line a9");
    });
    assert_live_equals_the_log(&mut browser, &engine, syslog, "last line a");
    browser.fill("#where", "not yet submitted");
    let engine = with_lines(syslog, "b", || {
        engine.drain().assert_balanced();
        browser.wait_for_text("#status", "Reconnecting");
        let engine = start(&dir.storage("fsync_every_ms: 60000"));
        browser.wait_for_text("#status", "· live");
        engine
    });
    assert_live_equals_the_log(&mut browser, &engine, syslog, "last line b");
    assert_eq!(browser.evaluate("document.forms.query.where.value"), "not yet submitted");
    assert_rows_can_be_used(&mut browser, syslog);

    browser.visit(LIVE);
    browser.wait_for_text("#status", "· live");
    // A burst that fits into the table must appear whole.
    (0..150).for_each(|number| send(syslog, &format!("line d{number}")));
    assert_live_equals_the_log(&mut browser, &engine, syslog, "last line d");
    engine.set_state("paused");
    browser.wait_for_text("#engine", "The engine is paused");
    browser.wait_for_text("#status", "waiting for the engine");
    engine.set_state("running");
    assert_a_freeze_and_its_loss_are_named(&mut browser, &engine, syslog);

    browser.visit("explore?topic=flows&range=1h");
    browser.wait_for_text("#status", "by src_addr · 30 events");
    engine.drain().assert_balanced();
    browser.wait_for_text("#engine:has(+ .stale)", "No connection to the engine");
    browser.click("#chip-dst_addr");
    browser.wait_for_text("#status", "Reconnecting");
    let engine = start(&dir.storage(""));
    browser.wait_for_text("#status", "by dst_addr · 30 events");
    assert_eq!(browser.texts("#engine, #notices"), ["", ""]);
    engine.drain().assert_balanced();
}
