//! `/metrics/summaries`, `/summaries` and `top` show summary rows and statsd series, but only to clients that may read them.

use std::time::Instant;

use eventstream_support::wait;
use eventstream_tests::client::WAIT_TIMEOUT;
use eventstream_tests::engine_process::{Setup, count, finding};
use eventstream_tests::http::{get, get_as, get_with};
use eventstream_tests::ports::free_ports;
use eventstream_tests::repeat::while_sending;
use eventstream_tests::users::Users;
use serde_json::{Value, json};

use super::decoding::{send, wait_for_messages};

const PATH: &str = "/metrics/summaries";
const STATSD_PATH: &str = "/metrics/statsd";
const TABLES_PATH: &str = "/summaries";

fn input(port: u16) -> String {
    format!(
        "inputs: [{{udp_port: {port}, name: apps, decode: statsd, topic: 'm/{{name}}', flush: 200ms, \
         summaries: [{{topic: envs, every: 200ms, by: [tags.env], max: [value]}}]}}]\n"
    )
}

/// Sends `datagram` in every window, however slow `read` is, and returns the first page that `is_complete`.
fn page_for(port: u16, datagram: &[u8], read: impl Fn() -> String, is_complete: impl Fn(&str) -> bool) -> String {
    let check = || {
        let page = read();
        if is_complete(&page) { Ok(page) } else { Err(page) }
    };
    while_sending(|| send(port, datagram), || wait::poll(WAIT_TIMEOUT, 50, check)).expect("the page has all rows")
}

/// Keeps sending two gauges until the page contains all of `expected`, and returns that page.
fn page_with(port: u16, expected: &[&str], read: impl Fn() -> String) -> String {
    page_for(port, b"public:7|g|#env:a\"b\nsecret:1|g", read, |page| expected.iter().all(|line| page.contains(line)))
}

#[test]
fn without_users_rows_are_served_only_on_loopback() {
    let [port] = free_ports();
    let engine = Setup::default().with_http().config(&input(port)).start();
    let expected = [
        r#"eventstream_statsd_value{input="apps",topic="m/public",name="public",type="gauge",tags="env:a\"b"} 7"#,
        r#"eventstream_summary_max_value{input="apps",summary="0",topic="envs",tags_env="a\"b"} 7"#,
    ];
    page_with(port, &expected, || get(engine.http_port(), PATH).unwrap().body);
    assert!(!get(engine.http_port(), "/metrics").unwrap().body.contains("m/public"));
    engine.drain().assert_balanced();

    let engine = Setup::default().with_http().admin("address: 0.0.0.0").config(&input(port)).start();
    for path in [PATH, TABLES_PATH, STATSD_PATH] {
        let status = |host| get_with(engine.http_port(), path, &[("host", host)]).unwrap().status;
        assert_eq!([status("localhost"), status("other.example")], [200, 403], "{path}");
    }
    engine.drain().assert_balanced();
}

#[test]
fn rows_with_the_same_labels_are_numbered() {
    let [port] = free_ports();
    let input =
        format!("{{udp_port: {port}, decode: json, keep: none, summaries: [{{topic: t, every: 200ms, by: [k]}}]}}");
    let engine = Setup::default().with_http().config(&format!("inputs: [{input}]\n")).start();
    let read = || get(engine.http_port(), PATH).unwrap().body;
    let has_two_repeats = |page: &str| page.matches(r#"_repeat="1""#).count() == 2;
    page_for(port, b"{\"k\":1}\n{\"k\":\"1\"}\n{\"k\":\"\"}\n{}", read, has_two_repeats);
    engine.drain().assert_balanced();
}

#[test]
fn a_user_sees_only_the_rows_that_it_may_subscribe_to() {
    let ([port], users) = (free_ports(), Users::new());
    let scraper = users.add("scraper", &["--admin", "metrics", "--subscribe", "m/public"]);
    let subscriber = users.add("subscriber", &["--subscribe", "#"]);
    let engine = Setup::default().with_http().config(&(users.section("") + &input(port))).start();
    let page = page_with(port, &["m/public"], || get_as(engine.http_port(), PATH, &scraper).unwrap().body);
    assert!(!page.contains("secret") && !page.contains("envs"), "{page}");
    assert_eq!(get_as(engine.http_port(), PATH, &subscriber).unwrap().status, 403);
    let page = get_as(engine.http_port(), STATSD_PATH, &scraper).unwrap().body;
    assert!(page.ends_with("\npublic{env=\"a\\\"b\"} 7\n") && !page.contains("secret"), "{page}");
    assert_eq!(get_as(engine.http_port(), STATSD_PATH, &subscriber).unwrap().status, 403);
    engine.drain().assert_balanced();
}

#[test]
fn tables_and_charts_have_only_the_keys_that_a_user_may_subscribe_to() {
    let ([port], users) = (free_ports(), Users::new());
    let viewer = users.add("viewer", &["--admin", "report", "--subscribe", "names/public"]);
    let input = input(port).replace("topic: envs", "topic: 'names/{name}'").replace("[tags.env]", "[name]");
    let engine = Setup::default().with_http().config(&(users.section("") + &input)).start();
    let expected = [r#""cells":["public","#, r#""label":"public""#];
    let page = page_with(port, &expected, || get_as(engine.http_port(), TABLES_PATH, &viewer).unwrap().body);
    assert!(!page.contains("secret") && !page.contains("m/{name}"), "{page}");
    assert_eq!(get(engine.http_port(), TABLES_PATH).unwrap().status, 401);
    engine.drain().assert_balanced();
}

#[test]
fn top_shows_rows_as_text_and_reports_undecodable_messages() {
    let [port] = free_ports();
    let engine = Setup::default().config(&input(port).replace("200ms", "1s")).start();
    let expected = ["envs (apps, 1 s)", r"\u{1b}[2J", "Input apps cannot decode"];
    let deadline = Instant::now() + WAIT_TIMEOUT;
    let is_final = |screen: &String| expected.iter().all(|text| screen.contains(text)) || Instant::now() > deadline;
    let look = || std::iter::repeat_with(|| engine.ask(&["top", "--once"])).find(is_final).unwrap();
    let screen = while_sending(|| send(port, b"a:7|g|#env:\x1b[2J\nnonsense|x"), look);
    assert!(expected.iter().all(|text| screen.contains(text)) && !screen.contains('\x1b'), "{screen}");
    engine.drain().assert_balanced();
}

#[test]
fn the_last_window_stays_after_a_reload_unless_its_summary_is_gone() {
    wait::for_open_window(wait::DAY);
    let [port] = free_ports();
    let config = |filter: &str, topic: &str| {
        let summaries = format!("[{{topic: {topic}, every: 24h}}]");
        format!("inputs: [{{udp_port: {port}, decode: json, keep: none, where: '{filter}', summaries: {summaries}}}]\n")
    };
    let engine = Setup::default().with_http().config(&config("n", "old")).start();
    let page = || get(engine.http_port(), PATH).unwrap().body;
    send(port, br#"{"n": 1}"#);
    wait_for_messages(&engine, 0, 1);
    engine.rewrite_config(&config("n > 0", "old"));
    engine.ask(&["reload"]);
    engine.wait_until("the partial window", |_| page().contains(r#"topic="old"} 1"#));
    engine.rewrite_config(&config("n > 0", "new"));
    engine.ask(&["reload"]);
    assert_eq!(page(), "");
    engine.drain().assert_balanced();
}

#[test]
fn only_a_summary_without_top_has_a_finding_while_its_keys_overflow() {
    let [port] = free_ports();
    let summary = |topic, more| format!("{{topic: {topic}, every: 200ms, by: [name], max_keys: 16, {more}}}");
    let summaries = [summary("all", ""), summary("largest", "top: 2")].join(", ");
    let input =
        format!("inputs: [{{udp_port: {port}, name: apps, decode: statsd, topic: m, summaries: [{summaries}]}}]\n");
    let engine = Setup::default().config(&input).start();
    let datagram = String::from_iter((0..100).map(|key| format!("k{key}:1|c\n")));
    let has_finding = |report: &Value| finding(report, "summary_keys_overflow").is_some();
    let report = while_sending(|| send(port, datagram.as_bytes()), || engine.wait_until("the finding", has_finding));
    assert_eq!(report["overflowing_summaries"], json!(["apps: all"]));
    engine.wait_until("a window without overflow", |report| !has_finding(report));

    // A reload closes the long window, and the next cannot end during the test.
    let reload = |max_keys: &str| {
        engine.rewrite_config(&input.replace("200ms", "24h").replace("max_keys: 16", max_keys));
        engine.ask(&["reload"]);
    };
    reload("max_keys: 17");
    let message_count = count(&engine.status(), "/inputs/0/records/messages");
    send(port, datagram.as_bytes());
    wait_for_messages(&engine, 0, message_count + 1);
    reload("max_keys: 16");
    engine.wait_until("the finding of the closed window", has_finding);
    reload("max_keys: 1000");
    engine.wait_until("the effect of the remedy", |report| !has_finding(report));
    engine.drain().assert_balanced();
}
