//! The search box and its chips find what people type, also on a phone.

use std::time::UNIX_EPOCH;

use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::Setup;
use eventstream_tests::ports::free_ports;
use serde_json::json;

use super::browser::Browser;
use super::{fetch_browser, import, open};

/// The letter, address, host, application, severity and message of each line.
const LINES: [(char, &str, &str, &str, u8, &str); 8] = [
    ('a', "10.1.0.1", "web01", "cron", 7, "debug: cache is warm"),
    ('b', "10.1.0.1", "web01", "nginx", 3, "timeout of upstream"),
    ('c', "10.2.0.1", "web02", "nginx", 4, "Timeout after a long runtime"),
    ('d', "10.2.0.1", "db1", "sshd", 3, "access denied for user=root"),
    ('e', "10.3.0.1", "db1", "sshd", 6, "pam_unix(sshd:auth): USER=root"),
    ('f', "10.3.0.1", "db1", "sshd", 6, "user=rootkit -> command not found"),
    ('g', "10.4.0.1", "shop", "shop", 6, "用户登录失败"),
    ('h', "10.4.0.1", "shop", "shop", 6, "登录 ok"),
];
const ALL: &str = "abcdefgh";

/// Returns the known lines, after a long one that a host has sent two hours ago.
fn lines() -> Vec<String> {
    let now_ns = UNIX_EPOCH.elapsed().unwrap().as_nanos() as u64;
    let long = "padding ".repeat(1200) + "needle";
    let all =
        [(7200, ('-', "10.9.0.1", "retired", "old", 6, long.as_str()))].into_iter().chain(LINES.map(|line| (10, line)));
    let line = |(age_s, (_, source, hostname, app, severity, message)): (u64, (char, &str, &str, &str, u8, &str))| {
        let payload = json!({
            "source": source, "time": "2027-01-01T00:00:00Z", "severity": severity, "hostname": hostname, "app": app,
            "message": message,
        });
        let time_ns = now_ns - age_s * 1_000_000_000;
        format!("{}\n", json!({"topic": "syslog", "payload": payload.to_string(), "received_time_ns": time_ns}))
    };
    all.map(line).collect()
}

/// Waits until the view has found exactly the lines with these letters.
fn wait_for_lines(browser: &mut Browser, letters: &str) {
    let status = match letters.len() {
        0 => "No events match".to_owned(),
        1 => "1 event".to_owned(),
        count => format!("{count} events"),
    };
    browser.wait_for(&format!("document.querySelector('#status')?.textContent === '{status}'"));
    let expected = LINES.iter().rev().filter(|line| letters.contains(line.0));
    assert_eq!(browser.texts("#events td.wide"), Vec::from_iter(expected.map(|line| line.5)));
}

fn search_for(browser: &mut Browser, input: &str, letters: &str) {
    browser.evaluate("document.querySelector('#status').remove()");
    browser.fill("#where", input);
    browser.press("Enter");
    wait_for_lines(browser, letters);
}

fn assert_inputs_find_their_lines(browser: &mut Browser) {
    for (input, letters) in [
        ("-debug", "bcdefgh"),
        ("NOT debug", "bcdefgh"),
        ("timeout -upstream", "c"),
        ("timeout OR denied", "bcd"),
        ("not 10.1.0.0/16", "cdefgh"),
        ("10.1.0.0/16 or 10.3.0.0/16", "abef"),
        ("(timeout OR app=cron) AND -(10.2.0.0/16 OR \"of upstream\")", "a"),
        ("*time*", "bc"),
        ("user=root app=sshd", "de"),
        ("user=root and app=sshd", "de"),
        ("user=root or app=cron", "ade"),
        ("登录", "gh"),
        ("-登录 -> command not found", "f"),
    ] {
        search_for(browser, input, letters);
    }
    for (input, letters, hint, corrected) in
        [("hostnme=web01", "", "Use hostname", "ab"), ("not ap=cron", ALL, "Use app", "bcdefgh")]
    {
        search_for(browser, input, letters);
        browser.wait_for_text("#notices .hint", hint);
        assert_eq!(browser.texts("#notices .hint").len(), 1, "{input}");
        browser.click("#notices .hint a");
        wait_for_lines(browser, corrected);
    }
    for (input, error) in [("a OR", "Column 5 of the search: a term is missing"), ("a (b", "Column 3")] {
        browser.fill("#where", input);
        browser.wait_for_text("#reading", error);
        assert_eq!(browser.evaluate("document.forms.query.checkValidity()"), false, "{input}");
    }
}

fn assert_chips_read_the_search(browser: &mut Browser) {
    search_for(browser, "severity<=err app=nginx", "b");
    assert_eq!(browser.texts("#presets [aria-current]"), ["err and worse"]);
    browser.click("#chip-warning-and-worse");
    wait_for_lines(browser, "bc");
    browser.wait_for("document.activeElement.id === 'chip-warning-and-worse'");
    browser.click("#chip-all-severities");
    browser.wait_for("document.forms.query.where.value === 'app == \"nginx\"'");
    wait_for_lines(browser, "bc");
    // A chip applies to what has been typed.
    browser.fill("#where", "denied OR debug");
    browser.click("#chip-err-and-worse");
    wait_for_lines(browser, "d");
}

fn assert_old_and_long_lines_are_found(browser: &mut Browser) {
    browser.visit("events?topic=syslog&range=6h&words=needle");
    browser.wait_for_text("#events mark", "needle");
    // The values of the whole range can be late.
    browser.fill("#where", "hostname=ret");
    browser.wait_for(
        "document.forms.query.where.click(), document.querySelector('#where-choices').textContent.includes('retired')",
    );

    browser.visit("events?topic=syslog&since=2020-01-01&until=2020-01-02");
    browser.wait_for_text("#notices", "no events in this time range");
    let error = "((form) => { form.since.value = '2020-01-03T00:00'; form.since.dispatchEvent(new Event('input')); \
                 return form.until.validationMessage; })(document.forms.query)";
    assert_eq!(browser.evaluate(error), "Until must be later than From.");
}

fn assert_charts_work_on_a_phone(browser: &mut Browser) {
    let phone = json!({"width": 390, "height": 800, "deviceScaleFactor": 1, "mobile": true});
    browser.call("Emulation.setDeviceMetricsOverride", phone);
    browser.call("Emulation.setTouchEmulationEnabled", json!({"enabled": true}));
    browser.visit("./");
    browser.wait_for_text("#shortcuts .legend", "info");
    // Some interval has all the lines.
    browser.evaluate(
        "((over) => { const {left, width} = over.getBoundingClientRect(); \
         for (let x = 0; x < width && !over.querySelector('bdi'); x += 1) { \
         over.dispatchEvent(new PointerEvent('pointerdown', {pointerType: 'touch', clientX: left + x})); } \
         })(document.querySelector('.u-over'))",
    );
    browser.wait_for("((name) => name?.clientWidth >= name?.scrollWidth)(document.querySelector('.tooltip bdi'))");
    browser.swipe(".u-over", 0.2, 0.8);
    browser.wait_for("location.pathname === '/explore' && location.search.includes('since')");
}

#[test]
fn the_search_box_finds_what_people_type() {
    fetch_browser();
    let dir = DataDir::new();
    let [port] = free_ports();
    import(&dir.path(), lines());
    let input = format!("inputs: [{{udp_port: {port}, decode: syslog, topic: syslog}}]\n");
    let engine = Setup::default().with_http().config(&(dir.storage("") + &input)).start();
    let Some(mut browser) = open("the_search_box_finds_what_people_type", &engine, "events?topic=syslog&range=1h")
    else {
        return;
    };
    wait_for_lines(&mut browser, ALL);
    assert_inputs_find_their_lines(&mut browser);
    assert_chips_read_the_search(&mut browser);
    assert_old_and_long_lines_are_found(&mut browser);
    assert_charts_work_on_a_phone(&mut browser);
    engine.drain().assert_balanced();
}
