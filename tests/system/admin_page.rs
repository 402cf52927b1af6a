//! The web page, in a real browser.

use std::io::Write as _;
use std::net::UdpSocket;
use std::process::Command;
use std::time::{Duration, Instant};

use eventstream::frame::Priority;
use eventstream_support::process::capture;
use eventstream_tests::client::{WAIT_TIMEOUT, event};
use eventstream_tests::engine_process::{Engine, Setup};
use eventstream_tests::ports::free_ports;
use eventstream_tests::repeat::while_sending;
use eventstream_tests::{browser, http, skipped};

/// Returns the page's DOM after a few seconds of virtual time.
fn page(mut browser: Command, engine: &Engine) -> String {
    browser.arg("--virtual-time-budget=3000");
    capture(browser.arg("--dump-dom").arg(format!("http://127.0.0.1:{}/", engine.http_port()))).unwrap()
}

#[test]
fn the_page_shows_findings_and_escapes_sender_input() {
    let profile = tempfile::tempdir().unwrap();
    if let Err(reason) = browser::command(profile.path()) {
        return skipped("the_page_shows_findings_and_escapes_sender_input", reason);
    }
    let engine = Setup::default().with_http().start();
    let topic = "<img src=x onerror=document.title='run'>";
    let mut client = eventstream_tests::client::connect(engine.tcp_port());
    let frame = event(Priority::Medium, topic, b"payload");
    // Virtual time runs faster than the engine's clock, so the first page may be stale.
    let mut wait_for = |texts: [&str; 2]| {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        loop {
            let send = || client.write_all(&frame).unwrap();
            let shown = while_sending(send, || page(browser::command(profile.path()).unwrap(), &engine));
            if texts.iter().all(|text| shown.contains(text)) {
                return shown;
            }
            assert!(Instant::now() < deadline, "{texts:?} in {shown}");
            std::thread::sleep(Duration::from_millis(100));
        }
    };
    let shown = wait_for(["Nothing is wrong", "&lt;img src=x onerror="]);
    assert!(shown.contains("<title>EventStreamCore</title>") && !shown.contains("<img"), "{shown}");
    engine.set_state("paused");
    wait_for(["The engine is paused", "paused for"]);
    drop(client);
    engine.drain().assert_balanced();
}

#[test]
fn the_page_charts_summaries_and_escapes_their_keys() {
    let profile = tempfile::tempdir().unwrap();
    let browser = match browser::command(profile.path()) {
        Ok(browser) => browser,
        Err(reason) => return skipped("the_page_charts_summaries_and_escapes_their_keys", reason),
    };
    let [port] = free_ports();
    let summary = "{topic: words, every: 1s, by: [message]}";
    let input = format!("inputs: [{{udp_port: {port}, decode: syslog, keep: none, summaries: [{summary}]}}]\n");
    let engine = Setup::default().with_http().config(&input).start();
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    let send = || _ = socket.send_to(b"<13>1 - host app - - - <img src=x>", ("127.0.0.1", port)).unwrap();
    let shown = while_sending(send, || {
        engine.wait_until("a row", |report| report["ledger"]["inputs"][0]["records"]["rows"]["published"] != 0);
        page(browser, &engine)
    });
    for part in ["<h3>words</h3>", "<bdi>&lt;img src=x&gt;</bdi></td>", r#"<path class="color-0" d="M"#, "decodes"] {
        assert!(shown.contains(part), "{part} in {shown}");
    }
    assert!(!shown.contains("><img") && !shown.contains("NaN"), "{shown}");
    engine.drain().assert_balanced();
}

#[test]
fn the_page_loads_nothing_from_elsewhere() {
    let engine = Setup::default().with_http().start();
    for path in ["/", "/page.css", "/page.js", "/summaries.css", "/summaries.js"] {
        let answer = http::get(engine.http_port(), path).unwrap();
        assert_eq!(answer.status, 200, "{path}");
        let others = answer.body.matches("http").count() - answer.body.matches("http://www.w3.org/2000/svg").count();
        assert_eq!(others, 0, "{path} contains an external URL");
    }
    engine.drain().assert_balanced();
}
