//! The Events view of the engine's page, in a real browser.

use eventstream_client::{Message, Publisher};
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::Setup;
use eventstream_tests::skipped;
use serde_json::json;

use crate::live_page::Browser;

const MARKUP: &str = "<img src=x onerror=document.title='run'>";

#[test]
fn the_events_view_searches_follows_and_pauses() {
    let dir = DataDir::new();
    let engine = Setup::default().with_http().config(&dir.storage("")).start();
    let publisher = Publisher::new(&format!("127.0.0.1:{}", engine.tcp_port())).unwrap();
    let publish = |severity: u8, message: &str| {
        let record = json!({"hostname": "web-7", "severity": severity, "message": message, "procid": "12"}).to_string();
        assert!(publisher.publish(Message::new("syslog/web-7", &record)).unwrap().wait().unwrap().is_ok());
    };
    publish(6, "started");
    publish(3, MARKUP);
    let mut browser = match Browser::open(&format!("http://127.0.0.1:{}/events", engine.http_port())) {
        Ok(browser) => browser,
        Err(reason) => return skipped("the_events_view_searches_follows_and_pauses", reason),
    };
    let status = |text: &str| format!("document.getElementById('status')?.textContent === '{text}'");
    let texts = |selector: &str| {
        format!("[...document.querySelectorAll('{selector}')].map((each) => each.textContent).join('|')")
    };
    let search = |filter: &str| {
        format!("document.forms.query.where.value = '{filter}'; document.getElementById('search').click()")
    };
    browser.wait_for(&status("2 events"));
    assert_eq!(browser.evaluate(&texts("th")), "received|topic|hostname|severity|message");
    assert_eq!(browser.evaluate(&texts("td.wide")), format!("{MARKUP}|started"));
    assert_eq!(browser.evaluate("document.images.length"), 0);
    browser.evaluate("document.querySelector('#fields [name=procid]').click()");
    assert_eq!(browser.evaluate(&texts("th")), "received|topic|hostname|severity|procid|message");

    browser.evaluate(&search("severity <"));
    browser.wait_for("document.getElementById('notices').textContent.includes('where: column 11')");
    browser.evaluate(&search("severity <= err"));
    browser.wait_for(&status("1 event"));
    browser.evaluate("document.querySelector('#bars [title$=\": 1 event\"]').click()");
    browser.wait_for(&format!("location.search.includes('range=custom') && {}", status("1 event")));

    browser.evaluate("document.getElementById('live').click()");
    browser.wait_for(&status("1 event · live"));
    publish(6, "filtered");
    publish(2, "live");
    browser.wait_for(&status("2 events · live"));
    browser.evaluate("document.getElementById('pause').click()");
    publish(2, "paused");
    browser.wait_for(&status("Paused · 1 new event"));
    assert_eq!(browser.evaluate(&texts("td.wide")), format!("live|{MARKUP}"));
    browser.evaluate("document.getElementById('pause').click()");
    assert_eq!(browser.evaluate(&texts("td.wide")), format!("paused|live|{MARKUP}"));

    for (query, shown) in [
        ("range=2h", "document.forms.query.range.value === '2h'"),
        ("since=2020-01-01T01:00:00%2B01:00", "document.forms.query.since.value === '2020-01-01T00:00'"),
        ("range=soon", "document.getElementById('notices').textContent.includes('link is invalid')"),
    ] {
        browser.evaluate(&format!("history.pushState(null, '', '?{query}'); window.onpopstate()"));
        browser.wait_for(shown);
    }
    browser.evaluate("document.getElementById('live').click()");
    browser.wait_for(&status("5 events · live"));

    drop(publisher);
    engine.drain().assert_balanced();
    browser.wait_for("document.querySelector('#notices .problem') !== null");
}
