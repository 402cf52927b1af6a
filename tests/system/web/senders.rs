//! The third of an operator's [questions](super::questions), and the rest of the Senders view.

use std::net::UdpSocket;
use std::time::Duration;

use eventstream_storage::checked_line;
use eventstream_support::scenes::{FLOWS_PER_DATAGRAM, Router, SILENT_ROUTER};
use eventstream_support::wait;
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::{Engine, Setup};
use eventstream_tests::ports::free_ports;
use eventstream_tests::users::Users;
use eventstream_tests::{binaries, http};
use serde_json::json;

use super::browser::Browser;
use super::{open, search, wait_until_stored};

fn log_in(browser: &mut Browser, token: &str) {
    browser.call("Network.enable", json!({}));
    browser.call("Network.setExtraHTTPHeaders", json!({"headers": {"authorization": format!("Bearer {token}")}}));
}

fn assert_a_user_sees_only_its_host(
    browser: &mut Browser,
    engine: &Engine,
    port: u16,
    [token, operator_token]: [&str; 2],
) {
    let hosts = [("127.0.0.8", "db1"), ("127.0.0.9", "db2")];
    // The tables have only current traffic.
    let wait_for = |browser: &mut Browser, expression: &str| {
        let has_appeared = wait::until(Duration::from_secs(60), 30, || {
            for (address, host) in hosts {
                let socket = UdpSocket::bind((address, 0)).unwrap();
                let line = format!("<14>1 - {host} app - - - text");
                (0..20).for_each(|_| _ = socket.send_to(line.as_bytes(), ("127.0.0.1", port)).unwrap());
            }
            browser.evaluate(expression) == true
        });
        assert!(has_appeared, "{expression}: {:?} {}", browser.texts("main"), engine.status()["traffic"]);
    };
    let tables = "document.querySelector('#tables').textContent";
    wait_for(browser, &format!("['syslog/db2', '127.0.0.9'].every((name) => {tables}.includes(name))"));
    log_in(browser, token);
    browser.visit("engine");
    wait_for(browser, &format!("['syslog/db1', '127.0.0.8'].every((name) => {tables}.includes(name))"));
    let shown = browser.texts("main").concat();
    assert!(!shown.contains("db2") && !shown.contains("127.0.0.9"), "{shown}");
    assert_eq!(browser.evaluate("import('./app/format.js').then(({latency}) => latency(2 ** 30))"), "1.07 s");
    browser.visit("senders");
    browser.wait_for_text("#status", "1 sender, 0 silent");
    assert_eq!(browser.texts("#senders tbody td.text")[..2], ["127.0.0.8", "db1"]);

    // An address that two hosts share has the counts of both.
    let listed = |token| http::get_as(engine.http_port(), "/senders/data", token).unwrap().json().to_string();
    let shared = UdpSocket::bind("127.0.0.9:0").unwrap();
    engine.wait_until("the second host name", |_| {
        shared.send_to(b"<14>1 - db1 app - - - text", ("127.0.0.1", port)).unwrap();
        !listed(operator_token).contains("db2")
    });
    assert!(!listed(token).contains("127.0.0.9"), "{}", listed(token));
}

#[test]
fn which_device_went_silent() {
    const MARKUP: &str = "<img/src=x>";
    let ([flows, syslog], dir, users) = (free_ports(), DataDir::new(), Users::new());
    let token = users.add("operator", &["--admin", "report", "--admin", "control", "--subscribe", "#"]);
    let host_token = users.add("host", &["--admin", "report", "--subscribe", "syslog/db1"]);
    let inputs = format!(
        "inputs: [{{udp_port: {syslog}, decode: syslog, topic: 'syslog/{{hostname}}'}}, \
         {{udp_port: {flows}, decode: flow, topic: flows}}]\n"
    );
    users.add("anonymous", &["--no-token", "--admin", "report", "--admin", "health", "--subscribe", "#"]);
    let config = dir.storage("") + &users.section("") + "senders: {silent_after_ms: 1000}\n";
    // The router would need a minute to become steady.
    let list = json!({"senders": [[SILENT_ROUTER, {"rhythm": {"is_steady": true}}]]});
    let saved = json!({"format": 1, "inputs": [{"input": {"name": format!("udp-{flows}")}, "list": list}]});
    std::fs::create_dir_all(dir.path()).unwrap();
    std::fs::write(dir.path().join("senders"), checked_line::encode(&saved)).unwrap();
    let bridges = "bridges: [{name: idle, filter: unused, target: {http: {url: 'http://127.0.0.1:1'}}}]\n";
    binaries::gateway();
    let engine = Setup::default().config(&(config + &inputs + bridges)).with_http().start();
    let line = format!("<14>1 2001-01-01T00:00:00Z {MARKUP} app - - - an occasional message");
    UdpSocket::bind("127.0.0.1:0").unwrap().send_to(line.as_bytes(), ("127.0.0.1", syslog)).unwrap();
    let mut router = Router::new(SILENT_ROUTER, flows).unwrap();
    (0..20).for_each(|_| router.send_usual().unwrap());
    let flow_count = router.flow_count;
    wait_until_stored(&engine, "flows", flow_count.into());
    engine.wait_until("the silence", |_| {
        let listed = http::get_as(engine.http_port(), "/senders/data", &token).unwrap().json();
        let router = &listed["inputs"][1]["senders"][0];
        router["records"] == flow_count && router["state"] == "silent"
    });
    let Some(mut browser) = open("which_device_went_silent", &engine, "") else { return };

    browser.wait_for_text("#findings", &format!("Sender {SILENT_ROUTER} has gone silent"));
    assert_eq!(http::get(engine.http_port(), "/readyz").unwrap().status, 200);
    browser.click("#findings a[href*=senders]");
    browser.wait_for_text("#status", "2 senders, 1 silent");
    assert_eq!(
        browser.texts("#senders tbody td.text")[..4],
        [&SILENT_ROUTER.to_string(), "", &format!("udp-{flows}"), "silent"]
    );
    let stored = search(&engine, &["flows", "--where", &format!("source == {SILENT_ROUTER}"), "--count"]);
    let numbers =
        "[...document.querySelector('#senders tbody tr').cells].slice(6, 10).map((cell) => +cell.dataset.number)";
    assert_eq!(browser.evaluate(numbers), json!([flow_count / FLOWS_PER_DATAGRAM, stored[0]["count"], 0, 0]));
    browser.wait_for_text("#senders", MARKUP);
    browser.wait_for_text("#senders", "behind");
    assert_eq!(browser.evaluate("document.images.length"), 0);
    let narrow = json!({"width": 390, "height": 800, "deviceScaleFactor": 1, "mobile": false});
    browser.call("Emulation.setDeviceMetricsOverride", narrow);
    browser.wait_for("document.querySelector('#senders .logs').getBoundingClientRect().right <= 390");
    browser.click("#senders .logs");
    browser
        .wait_for(&format!("document.querySelector('#status').textContent.replace(',', '') === '{flow_count} events'"));
    assert!(browser.click_count <= 4);

    log_in(&mut browser, &token);
    browser.visit("senders?find=img");
    browser.wait_for_text("#status", "2 senders, 1 silent · 1 shown");
    browser.visit("senders?state=silent");
    browser.click("#senders button[data-address]");
    browser.wait_for_text("#status", "1 sender, 0 silent");
    browser.click("#view-overview");
    browser.wait_for_text("#findings", "Nothing is wrong");
    browser.click("#view-engine");
    browser.wait_for_text("#bridges", "running");
    assert_a_user_sees_only_its_host(&mut browser, &engine, syslog, [&host_token, &token]);

    users.run(&["remove", "host"]);
    engine.ask(&["reload"]);
    browser.wait_for_text("#engine", "it is wrong, or its user was removed");
    // A browser shows this text if the user cancels its prompt.
    let refusal = browser.evaluate("fetch('./', {headers: {'x-requested-with': 'test'}}).then((it) => it.text())");
    assert!(
        refusal.as_str().unwrap().contains("wrong. In a browser, reload the page, and enter the token"),
        "{refusal}"
    );
    engine.drain().assert_balanced();
}
