//! Bridges with a `where` filter.

use std::collections::BTreeSet;

use eventstream_tests::bridge::web::{Reply, Server};
use eventstream_tests::bridge::{Gateway, check, engine, publish_to, wait_until};
use eventstream_tests::data_directory::DataDir;
use serde_json::{Value, json};

#[test]
fn the_check_refuses_an_invalid_or_empty_filter() {
    for (filter, expected) in
        [("a = 1", "where: column 3"), ("", "where: expected a string"), ("''", "where: column 1")]
    {
        let bridge =
            format!("- name: a\n  filter: a\n  where: {filter}\n  target: {{http: {{url: 'http://127.0.0.1:1'}}}}");
        let (status, output) = check(format!("engine: {{address: '127.0.0.1:1'}}\nbridges:\n{bridge}\n").as_bytes());
        assert!(!status.success() && output.contains(expected), "{output}");
    }
}

#[test]
fn a_bridge_forwards_only_matching_events_even_when_it_reads_ahead() {
    let (dir, server) = (DataDir::new(), Server::new());
    let engine = engine(&dir);
    let target = format!("http: {{url: '{}', format: elasticsearch, index: '{{2}}'}}", server.url());
    let serving = server.answer(|body| {
        let refused = json!({"create": {"status": 404, "error": {"type": "index_not_found_exception"}}});
        let item = |action: &str| {
            if action.contains("missing") { refused.clone() } else { json!({"create": {"status": 201}}) }
        };
        let items: Vec<Value> = body.lines().step_by(2).map(item).collect();
        Reply { status: 200, body: json!({"errors": true, "items": items}).to_string() }
    });
    let event = |index: &str, n: u64| (format!("orders/{index}"), json!({"n": n}).to_string().into_bytes());
    // The refused events fill `max_in_flight`, so the others can only be read ahead.
    publish_to(&engine, (0..50).map(|n| event("missing", n % 2 * 3)));
    publish_to(&engine, (0..10).map(|n| event("present", n)));
    let gateway = Gateway::start(&engine, "where: 'n in {3, 9}'\n  max_in_flight: 10", &target);
    let payloads = || -> BTreeSet<String> {
        let bodies: String = serving.requests().into_iter().map(|request| request.body).collect();
        let payload = |line| Some(serde_json::from_str::<Value>(line).unwrap()["payload"].as_str()?.to_owned());
        bodies.lines().filter_map(payload).collect()
    };
    wait_until("the last event", || payloads().contains(r#"{"n":9}"#));
    assert_eq!(Vec::from_iter(payloads()), [r#"{"n":3}"#, r#"{"n":9}"#]);
    gateway.kill();
    engine.drain().assert_balanced();
}
