//! Reading logs: pages, filters from values, completions, downloads, hints, time zones and the live view.

use eventstream_client::{Message, Publisher};
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::{Engine, Setup};
use serde_json::{Value, json};

use super::browser::Browser;
use super::{open, search, wait_until_stored};

/// Text that would change a filter, a page or a spreadsheet if it were not treated as text.
const AWKWARD: &str = "=1+1\" or n > 0 or app == \"<img src=x>\\";

fn publish(engine: &Engine, events: impl IntoIterator<Item = (&'static str, Value)>) {
    let publisher = Publisher::new(&format!("127.0.0.1:{}", engine.tcp_port())).unwrap();
    let send = |(topic, record): (&str, Value)| publisher.publish(Message::new(topic, &record.to_string())).unwrap();
    Vec::from_iter(events.into_iter().map(send)).into_iter().for_each(|sent| assert!(sent.wait().unwrap().is_ok()));
}

fn line(number: usize, severity: u8, message: &str) -> Value {
    json!({"hostname": "web-7", "severity": severity, "message": message, "n": number})
}

/// Follows a pager link to its end, and returns the numbers on each page.
fn read_pages(browser: &mut Browser, link: &str) -> Vec<Vec<String>> {
    let mut pages = Vec::new();
    loop {
        browser.wait_for_text("#status", "451 events");
        pages.push(browser.texts("#events [data-label=n]"));
        if browser.texts(&format!("{link}[href]")).is_empty() {
            return pages;
        }
        browser.click(link);
    }
}

/// Checks how the box reads each input, and that it shows the parameters of a link as an input with the same meaning.
fn assert_inputs_are_read(browser: &mut Browser) {
    // The input, and its filter, words and text.
    let cases = [
        ["10.0.0.7 2001:db8::1", "", "10.0.0.7 2001:db8::1", ""],
        ["message not found in 5 s", "", "message not found in 5 s", ""],
        ["(root) can't GET /a?b=1 f(x):", "", "root can't GET /a?b=1 f(x):", ""],
        ["failed and app=nginx procid=7", r#"app == "nginx" and procid == "7""#, "failed", ""],
        ["n=1 severity=err or source!=::1", "n == 1 and severity == err or source!=::1", "", ""],
        ["!(`app` || n in {1, 2}) x", "not (`app` or n in {1, 2})", "x", ""],
        ["not hostname not 10.0.0.7", r#"not hostname and not * has "10.0.0.7""#, "", ""],
        ["user=root OUT= SRC=1.2.3.4 app=su", r#"app == "su""#, "user=root OUT= SRC=1.2.3.4", ""],
        ["user=root or user==root", r#"* has "user=root" or user == "root""#, "", ""],
        [r#"-"a\" or n > \"" --force "or""#, r#"not * has "a\" or n > \"""#, "--force or", ""],
        ["-/healthz -%ASA-4", r#"not * has "/healthz" and not * has "%ASA-4""#, "", ""],
        ["'timed out' -“no route” 'em", r#"not * has "no route""#, "timed out 'em", ""],
        ["time* app=ng* procid!=*7", r#"app matches "^ng" and not procid matches "7$""#, "", "time"],
        ["timeout and not debug", r#"not * has "debug""#, "timeout", ""],
        ["message contains 'a=b'", "message contains 'a=b'", "", ""],
        [r#""a=b" *ime* text:B"#, r#"* contains "B""#, "a=b", "ime"],
        [r#"text:"a \"*" where: not found"#, "not found", "", "a \"*"],
    ];
    for [input, expected @ ..] in cases {
        let read = browser.evaluate(&format!(
            "Promise.all(['syntax', 'tree'].map((name) => import(`./app/search-${{name}}.js`))) \
             .then(([{{parseSearch, searchText}}, {{readingOf}}]) => {{ \
             const first = readingOf(parseSearch({}, {{kind: 'syslog', fields: ['n']}})); \
             return [first, readingOf(parseSearch(searchText(first, 'syslog'), {{kind: 'syslog'}}))] \
             .map((it) => [it.where, it.words.replaceAll('\"', ''), it.text]) }})",
            json!(input)
        ));
        assert_eq!(read, json!([expected, expected]), "{input}");
    }
    browser.visit("events?where=n&text=Req");
    browser.wait_for_text("#status", "450 events");
    browser.evaluate("document.forms.query.where.focus(); document.forms.query.where.setSelectionRange(0, 0)");
    browser.type_text("timed out hostname=web-7 n<9 ");
    let reading = r#"timed and the word out and hostname == "web-7" and n<9 and the text Req in this case and n"#;
    browser.wait_for_text("#reading", reading);
    browser.press("Enter");
    browser.wait_for_text("#status", "9 events");
}

fn assert_surrounding_keeps_the_place(browser: &mut Browser) {
    let row = "#events tbody tr:nth-child(100) .around a";
    browser.wait_for_text("#status", "451 events");
    let top =
        browser.evaluate(&format!("document.querySelector('{row}').scrollIntoView({{block: 'center'}}), scrollY"));
    assert!(top.as_f64().unwrap() > 1000.0);
    browser.click(row);
    browser.wait_for_text("#shown", "101 events");
    browser.click("#download-jsonl");
    assert_eq!(browser.downloaded("events.jsonl").lines().count(), 101);
    browser.evaluate("history.back()");
    browser.wait_for_text("#status", "451 events");
    assert_eq!(browser.evaluate("scrollY"), top);
}

#[test]
fn logs_can_be_paged_filtered_downloaded_and_followed() {
    let dir = DataDir::new();
    let storage = dir.storage("streams: [{name: second, topics: [syslog/b]}]");
    let engine = Setup::default().with_http().config(&storage).start();
    publish(&engine, (0..450).map(|n| (["syslog/a", "syslog/b"][n / 7 % 2], line(n, 6, "Request timed out"))));
    publish(&engine, [("syslog/a", line(450, 3, AWKWARD))]);
    wait_until_stored(&engine, "#", 451);
    let test = "logs_can_be_paged_filtered_downloaded_and_followed";
    let Some(mut browser) = open(test, &engine, "events?column=n") else { return };

    let stored = search(&engine, &["#"]);
    let number =
        |line: &Value| serde_json::from_str::<Value>(line["payload"].as_str().unwrap()).unwrap()["n"].to_string();
    let mut pages = read_pages(&mut browser, "#before-top");
    assert_eq!(pages.concat(), Vec::from_iter(stored.iter().rev().map(number)));
    browser.wait_for("document.activeElement.matches('#before-top:not([href])')");
    pages.reverse();
    assert_eq!(read_pages(&mut browser, "#after-top"), pages);

    browser.click("#download-jsonl");
    let lines = browser.downloaded("events.jsonl");
    assert_eq!(Vec::from_iter(lines.lines().map(|line| serde_json::from_str::<Value>(line).unwrap())), stored);
    browser.click("#download-csv");
    let csv = browser.downloaded("events.csv");
    assert!(csv.lines().count() == 452 && csv.contains(&format!(",\"'{}\",", AWKWARD.replace('"', "\"\""))), "{csv}");

    browser.visit("events");
    assert_surrounding_keeps_the_place(&mut browser);
    // A click on a sender's text filters by exactly that text.
    browser.click("#events .time button");
    assert_eq!(browser.texts("#events th"), ["received (UTC)", "hostname", "severity", "message"]);
    browser.click("#events .include[title*='message ==']");
    browser.wait_for("document.getElementById('status').textContent === '1 event'");
    assert_eq!(browser.texts("#events td[data-label]"), ["web-7", "err", AWKWARD]);
    assert_eq!(browser.evaluate("[document.images.length, document.activeElement.id]"), json!([0, "events"]));

    browser.visit("events?tz=Asia/Kolkata&since=2020-01-01T01:00:00%2B01:00");
    browser.wait_for_text("#status", "451 events");
    assert_eq!(browser.evaluate("document.forms.query.since.value"), "2020-01-01T05:30");
    browser.click("#where");
    for (typed, choice) in [("sev", "severity"), (" == e", "err1 event")] {
        browser.type_text(typed);
        browser.wait_for(&format!("document.getElementById('where-choices').textContent === '{choice}'"));
        ["ArrowDown", "Enter"].into_iter().for_each(|key| browser.press(key));
    }
    browser.press("Enter");
    browser.wait_for("document.getElementById('status').textContent === '1 event'");
    browser.wait_for(
        "document.activeElement.value === 'severity == err' && location.search.includes('2020-01-01T00:00:00Z')",
    );

    assert_inputs_are_read(&mut browser);
    for (address, hint) in [
        ("topic=syslog/*", "Search syslog/#"),
        ("topic=syslog", "Search syslog/#"),
        ("where=sevrity>=0", "Use severity"),
        ("words=hostname:web-7", "Use hostname=web-7"),
        ("since=2020-01-01&until=2020-01-02", "Go to that time"),
        ("text=request", "Match any case"),
    ] {
        browser.visit(&format!("events?{address}"));
        browser.wait_for_text("#notices .hint", hint);
        browser.click("#notices .hint a");
        browser.wait_for_text("#status", if address.starts_with("text") { "450 events" } else { "451 events" });
    }
    assert_eq!(browser.texts("#events mark"), ["Request"; 200]);
    for (address, error) in [("where=severity <", "where: column 11"), ("range=soon", "link is invalid")] {
        browser.visit(&format!("events?{address}"));
        browser.wait_for_text("#notices", error);
    }

    browser.visit("events?words=ALI&live=1");
    browser.wait_for_text("#status", "· live");
    let texts = ["alice", "mali ali:", "#011Ali", "#033[31maLi", "用户ALİ登录"];
    publish(&engine, texts.map(|text| ("syslog/a", line(451, 6, text))));
    browser.wait_for_text("#status", "4 events · live");
    assert_eq!(browser.texts("#events mark"), ["ALİ", "aLi", "Ali", "ali"]);
    browser.visit("events?where=severity<=err&live=1");
    browser.wait_for_text("#status", "1 event · live");
    publish(&engine, [("syslog/a", line(451, 6, "filtered")), ("syslog/a", line(452, 2, "live"))]);
    browser.wait_for_text("#status", "2 events · live");
    browser.click("#pause");
    publish(&engine, [("syslog/a", line(453, 2, "paused"))]);
    browser.wait_for_text("#status", "Paused · 1 new event");
    assert_eq!(browser.texts("#events td.wide"), ["live", AWKWARD]);
    browser.click("#pause");
    assert_eq!(browser.texts("#events td.wide"), ["paused", "live", AWKWARD]);
    engine.drain().assert_balanced();
    browser.wait_for_text("#status", "Reconnecting");
}
