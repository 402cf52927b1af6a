//! The statsd recipes, with mocks. `tests/system/recipes` has the real servers.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use eventstream_tests::bridge::carbon::Carbon;
use eventstream_tests::bridge::web::{Reply, Server};
use eventstream_tests::bridge::{Gateway, dead_letters, engine, publish, wait_until};
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::Engine;
use eventstream_tests::recipe::Recipe;
use eventstream_tests::{http, ports};
use serde_json::json;

#[test]
fn graphite_gets_the_flushes_that_it_has_missed() {
    let (recipe, port) = (Recipe::install("statsd-to-graphite"), ports::reserved());
    recipe
        .replace("flush: 5s", "flush: 1s")
        .replace("127.0.0.1:2003", &format!("127.0.0.1:{port}\n        settle_ms: 50"));
    let engine = recipe.engine().start();
    let gateway = recipe.gateway(&engine);
    recipe.send(8125, b"api/hits:3|c|@0.5\nqueue:7|g\nusers:a|s\ndb:1:2:3:10|ms");
    wait_until("a readiness error", || gateway.readiness().contains("cannot connect"));
    assert!(gateway.metrics().contains("events_delivered_total{bridge=\"graphite\"} 0\n"));
    let carbon = Carbon::listen(port);
    wait_until("an idle flush", || carbon.values("stats.sets.users.count").len() >= 2);
    for (path, expected) in [
        ("stats_counts.api-hits", &[6.0, 0.0][..]),
        ("stats.gauges.queue", &[7.0, 7.0]),
        ("stats.sets.users.count", &[1.0, 0.0]),
        ("stats.timers.db.count", &[4.0, 0.0]),
        ("stats.timers.db.median", &[2.5]),
        ("stats.timers.db.mean_50", &[1.5]),
        ("stats.timers.db.upper_99_9", &[10.0]),
        ("stats.timers.db.sum_squares", &[114.0]),
    ] {
        assert_eq!(Vec::from_iter(carbon.values(path).into_iter().take(2)), expected, "{path}");
    }
    wait_until("the acks", || !gateway.metrics().contains("events_delivered_total{bridge=\"graphite\"} 0\n"));
    engine.drain().assert_balanced();
}

/// The mock follows `serveWrite` in InfluxDB 1.8's `services/httpd/handler.go`: a partial write stores the valid points.
#[test]
fn a_partial_write_to_influxdb_rejects_only_the_bad_lines() {
    let (recipe, server) = (Recipe::install("statsd-to-influxdb"), Server::new());
    recipe
        .replace("flush: 10s", "flush: 200ms")
        .replace("wait_ms: 1s", "wait_ms: 20")
        .replace("http://127.0.0.1:8086", &server.url());
    let stored = Arc::<Mutex<Option<BTreeSet<String>>>>::default();
    let database = stored.clone();
    server.listen(move |request| {
        let (status, body) = match (&*request.path, &mut *database.lock().unwrap()) {
            ("/query?q=CREATE%20DATABASE%20%22telegraf%22", database) => {
                database.get_or_insert_default();
                (200, r#"{"results":[{"statement_id":0}]}"#)
            }
            ("/write?db=telegraf", Some(points)) => {
                points.extend(request.body.lines().filter(|line| !line.contains('"')).map(str::to_owned));
                let conflict = (400, r#"{"error":"partial write: field type conflict: input field \"v\" dropped=1"}"#);
                if request.body.contains('"') { conflict } else { (204, "") }
            }
            _ => (404, r#"{"error":"database not found: \"telegraf\""}"#),
        };
        Reply { status, body: body.to_owned() }
    });
    let engine = recipe.engine().start();
    let gateway = recipe.gateway(&engine);
    recipe.send(8089, format!("{0}cpu v=\"text\"\ncpu v=\"open\n{0}", "cpu,host=a v=1\n".repeat(10)).as_bytes());
    recipe.send(8125, b"api.hits,region=eu:3|c|#env:prod");
    wait_until("the dead letters", || dead_letters(&engine).lines().count() == 2);
    wait_until("the others", || gateway.metrics().contains("events_delivered_total{bridge=\"influxdb\"} 21\n"));
    let (letters, points) = (dead_letters(&engine), stored.lock().unwrap().take().unwrap());
    assert!(letters.contains("field type conflict") && letters.contains("no closing quote"), "{letters}");
    let series = Vec::from_iter(points.iter().map(|point| point.rsplit_once(' ').unwrap().0));
    let counter = "api_hits,env=prod,metric_type=counter,region=eu value=3i";
    assert_eq!(series, [&[counter][..], &["cpu,host=a v=1"; 20]].concat());
    engine.drain().assert_balanced();
}

/// The mock follows `write_lp_inner` and the error responses in InfluxDB 3's `influxdb3_server/src/http.rs`. Only the v3
/// API accepts a part of a request, and only the v2 API names no line. Each successful write would take a second.
#[test]
fn invalid_points_cost_influxdb_3_no_further_flush() {
    let dir = DataDir::new();
    let engine = engine(&dir);
    let line = |index| if index % 10 == 3 { "m v=true" } else { "m s=\"a\nb\"\nm v=1" };
    publish(&engine, (0..30).map(|index| line(index).to_owned()));
    for (group, keys) in ["bucket: d", "database: d", "database: d, retention_policy: r"].iter().enumerate() {
        let (server, flushes) = (Server::new(), Arc::<Mutex<Vec<usize>>>::default());
        let (target, flushed) = (format!("influxdb: {{url: '{}', {keys}}}", server.url()), flushes.clone());
        server.listen(move |request| {
            let (points, message) = (request.body.lines().filter(|line| line.starts_with('m')), "invalid column type");
            let invalid = points.clone().zip(1..).filter(|(line, _)| line.contains("true"));
            let errors =
                Vec::from_iter(invalid.map(|(_, number)| json!({"line_number": number, "error_message": message})));
            let body = match &*request.path {
                _ if errors.is_empty() => {
                    flushed.lock().unwrap().push(points.count());
                    return Reply { status: 204, body: String::new() };
                }
                "/api/v3/write_lp?db=d&precision=nanosecond&accept_partial=true&no_sync=true" => {
                    json!({"error": "partial write of line protocol occurred", "data": errors})
                }
                path if path.starts_with("/write?") => {
                    json!({"error": "line protocol parsing error", "data": errors[0]})
                }
                _ => json!({"message": format!("write buffer error: line protocol parse failed: {message}")}),
            };
            Reply { status: 400, body: body.to_string() }
        });
        let gateway = Gateway::start(
            &engine,
            &format!("group: g{group}\n  lanes: 1\n  batch: {{events: 30, wait_ms: 60s}}"),
            &target,
        );
        wait_until("the valid events", || gateway.metric("events_delivered_total") == 27);
        wait_until("the dead letters", || dead_letters(&engine).matches("invalid column").count() == 3 * (group + 1));
        assert_eq!(*flushes.lock().unwrap(), [54], "{keys}");
    }
    engine.drain().assert_balanced();
}

fn wait_for_samples(engine: &Engine, expected: &[&str]) -> String {
    let page = || http::get(engine.http_port(), "/metrics/statsd").unwrap().body;
    wait_until(&format!("{expected:?}"), || expected.iter().all(|sample| page().lines().any(|line| line == *sample)));
    page()
}

#[test]
fn a_reload_applies_a_new_mapping_and_keeps_the_counts() {
    let recipe = Recipe::install("statsd-to-prometheus");
    let engine = recipe.replace("flush: 1s", "flush: 200ms").engine().start();
    recipe.send(9125, b"http.shop.get.duration:50|ms|#env:prod\njobs.a.b.failed:2|c\ndebug.x:1|g\nhits:3|c");
    let bucket = r#"http_request_duration_seconds_bucket{env="prod",method="get",service="shop",le="0.05"} 1"#;
    let page = wait_for_samples(&engine, &[bucket, r#"jobs_total{queue="a.b",result="failed"} 2"#, "hits 3"]);
    assert!(!page.contains("debug") && !page.contains("dropped"), "{page}");

    let mapping = recipe.file("statsd-mapping.yaml");
    std::fs::write(&mapping, "mappings:\n- {match: debug.*, name: debug, ttl: soon}\n").unwrap();
    let refused = engine.command(&["reload"]).output().unwrap();
    let message = String::from_utf8_lossy(&refused.stderr);
    assert!(!refused.status.success() && message.contains("statsd-mapping.yaml:2:38: mappings[0].ttl"), "{message}");
    std::fs::write(&mapping, "\u{feff}mappings:\r\n- {match: debug.*, name: debug, color: red}\r\n").unwrap();
    engine.ask(&["reload"]);
    recipe.send(9125, b"debug.x:1|g\nhits:4|c\nhits:1|g");
    assert!(!wait_for_samples(&engine, &["debug 1", "hits 7"]).contains(bucket));
    let conflict = r#"eventstream_input_statsd_updates_total{input="udp-PORT",outcome="conflict"} 1"#;
    let conflict = conflict.replace("PORT", &recipe.port(9125).to_string());
    wait_until("the conflict", || http::get(engine.http_port(), "/metrics").unwrap().body.contains(&conflict));
    wait_until("the warning", || engine.log().iter().any(|line| line.contains("color: this option is not supported")));
    engine.drain().assert_balanced();
}
