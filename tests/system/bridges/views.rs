//! Totals in the materialized views of current ClickHouse, through lost responses, restarts and rows that a view refuses.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use eventstream_support::http;
use eventstream_tests::bridge::web::{Reply, Server};
use eventstream_tests::bridge::{Gateway, dead_letters, engine, publish, wait_until};
use eventstream_tests::data_directory::DataDir;

use super::clickhouse_server::ClickHouse;
use super::full_run::in_full_run;

const WINDOW: &str = "SETTINGS non_replicated_deduplication_window = 1000";

/// A proxy that can replace the responses to inserts with an error.
#[derive(Default)]
pub struct Proxy {
    pub loses_responses: AtomicBool,
    lost_count: AtomicUsize,
}

impl Proxy {
    /// Returns the proxy, and a target that uses it.
    pub fn to(port: u16, table: &str) -> (Arc<Self>, String) {
        let (server, proxy) = (Server::new(), Arc::<Self>::default());
        let (target, state) =
            (format!("clickhouse: {{url: '{}', table: {table}, compression: none}}", server.url()), proxy.clone());
        server.listen(move |request| {
            let post = http::agent().post(http::url(port, &request.path)).config().http_status_as_error(false).build();
            let mut response = post.send(&[request.body.as_bytes(), &request.binary_body].concat()[..]).unwrap();
            if request.path.contains("insert_deduplication_token") && state.loses_responses.load(Ordering::SeqCst) {
                state.lost_count.fetch_add(1, Ordering::SeqCst);
                return Reply { status: 502, body: String::new() };
            }
            Reply { status: response.status().as_u16(), body: response.body_mut().read_to_string().unwrap() }
        });
        (proxy, target)
    }

    pub fn lose_responses(&self, publish: impl FnOnce()) {
        self.lost_count.store(0, Ordering::SeqCst);
        self.loses_responses.store(true, Ordering::SeqCst);
        publish();
        wait_until("a lost response", || self.lost_count.load(Ordering::SeqCst) > 0);
    }
}

#[test]
fn totals_stay_exact_in_materialized_views() {
    let Some(server) = in_full_run("totals_stay_exact_in_materialized_views", ClickHouse::current) else { return };
    server.create("syslog", "syslog");
    for statement in [
        format!(
            "CREATE MATERIALIZED VIEW totals ENGINE = SummingMergeTree ORDER BY app {WINDOW} AS SELECT app, count() AS total FROM syslog_rows GROUP BY app"
        ),
        format!(
            "CREATE TABLE processes (pid UInt32, CONSTRAINT known CHECK pid != 13) ENGINE = MergeTree ORDER BY intDiv(1, pid) {WINDOW}"
        ),
        "CREATE MATERIALIZED VIEW to_processes TO processes AS SELECT procid AS pid FROM syslog_rows".to_owned(),
    ] {
        server.ask(&statement);
    }
    let (dir, (proxy, target)) = (DataDir::new(), Proxy::to(server.port, "syslog"));
    let engine = engine(&dir);
    let send = |pids: &[&str]| publish(&engine, pids.iter().map(|pid| format!(r#"{{"app":"a","procid":"{pid}"}}"#)));
    let start = || Gateway::start(&engine, "lanes: 1\n  batch: {wait_ms: 50}", &target);
    let totals = |gateway: &Gateway, delivered| {
        proxy.loses_responses.store(false, Ordering::SeqCst);
        wait_until("all events", || gateway.metric("events_delivered_total") == delivered);
        ["sum(total) FROM totals", "count() FROM processes"].map(|query| server.ask(&format!("SELECT {query}")))
    };

    let gateway = start();
    proxy.lose_responses(|| send(&["7"; 100]));
    send(&["7"; 10]);
    assert_eq!(totals(&gateway, 110), ["110", "110"]);

    proxy.lose_responses(|| send(&["7"; 20]));
    gateway.kill();
    send(&["7"; 20]);
    let gateway = start();
    // The first gateway may not have sent its last acks.
    wait_until("the repeated events", || gateway.metric("events_read_total") >= 40);
    let count = gateway.metric("events_read_total");
    assert_eq!(totals(&gateway, count), ["150", "150"]);

    send(&[&["7"; 30][..], &["main", "13"], &["7"; 20]].concat());
    assert_eq!(totals(&gateway, count + 50), ["200", "200"]);
    wait_until("the dead letters", || {
        dead_letters(&engine).lines().filter(|line| line.contains("to_processes")).count() == 2
    });

    // A dry run cannot test the sorting key of the view's table.
    send(&["0"]);
    assert_eq!(totals(&gateway, count + 51), ["201", "200"]);
    wait_until("the counter", || gateway.metric("events_incomplete_total") == 1);
    assert!(!gateway.log().contains("does not deduplicate"), "{}", gateway.log());
    engine.drain().assert_balanced();
}
