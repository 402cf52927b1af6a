//! The bridge to ClickHouse, against real servers.

use std::fs;

use eventstream_tests::bridge::conformance::{Condition, Target, record, run};
use eventstream_tests::bridge::relay::Relay;
use eventstream_tests::bridge::{Gateway, dead_letters, engine, publish, wait_until};
use eventstream_tests::data_directory::DataDir;

use super::clickhouse_server::{ClickHouse, PASSWORD};
use super::full_run::in_full_run;

const KEY: &str = "log String, stream String, epoch UInt32, offset UInt64";
const ENGINE: &str = "ENGINE = ReplacingMergeTree ORDER BY (log, stream, epoch, offset)";

struct Table<'a> {
    server: &'a ClickHouse,
    relay: Relay,
}

impl Target for Table<'_> {
    fn config(&self) -> String {
        let (url, password) = (format!("http://127.0.0.1:{}", self.relay.port), self.server.file("password"));
        let options = match &self.server.tls {
            Some((_, authority)) => format!(
                "url: '{}', tls: {{ca_file: {}, server_name: clickhouse.test}}, username: writer, password_file: {}",
                url.replace("http", "https"),
                authority.file().display(),
                password.display()
            ),
            None => format!("url: '{url}'"),
        };
        format!("clickhouse: {{{options}, table: events}}\n  batch: {{wait_ms: 20}}")
    }

    fn set(&mut self, condition: Condition, is_on: bool) {
        self.server.ask(match (condition, is_on, self.server.is_current()) {
            (Condition::Down, ..) => return self.relay.set_cut(is_on),
            (Condition::SmallRequests, ..) => return,
            (Condition::Throttled, true, true) => "ALTER TABLE events MODIFY SETTING max_parts_in_total = 1",
            (Condition::Throttled, false, true) => "ALTER TABLE events RESET SETTING max_parts_in_total",
            (Condition::Misconfigured, _, false) => {
                return fs::write(self.server.file("password"), if is_on { "wrong" } else { PASSWORD }).unwrap();
            }
            (_, true, _) => "RENAME TABLE events TO aside",
            (_, false, _) => "RENAME TABLE aside TO events",
        });
    }

    fn relay(&self) -> Option<&Relay> {
        Some(&self.relay)
    }

    fn stored(&mut self) -> Vec<String> {
        self.server.ask("SELECT substring(text, 1, 8) FROM events ORDER BY offset").lines().map(str::to_owned).collect()
    }

    fn payload(&self, text: String) -> String {
        record(&text)
    }
}

#[test]
fn clickhouse_18_conforms_over_tls() {
    let Some(server) = in_full_run("clickhouse_18_conforms_over_tls", ClickHouse::version_18) else { return };
    server.ask(&format!("CREATE TABLE events ({KEY}, text String, n UInt8) ENGINE = MergeTree ORDER BY offset"));
    fs::write(server.file("password"), PASSWORD).unwrap();
    run(&mut Table { relay: Relay::to(server.tls.as_ref().unwrap().0), server: &server });

    server.ask(&format!("CREATE TABLE mixed ({KEY}, at DateTime('UTC'), level Enum8('low' = 1, 'high' = 2), price Decimal(9, 2), tags Array(String)) {ENGINE}"));
    let dir = DataDir::new();
    let engine = engine(&dir);
    publish(
        &engine,
        [r#"{"at":86400.5}"#, r#"{"level":"high","price":1.25,"tags":["a"]}"#].into_iter().map(str::to_owned),
    );
    let gateway = Gateway::start(&engine, "", &server.target("mixed"));
    wait_until("both events", || gateway.metric("events_delivered_total") == 2);
    assert_eq!(
        server.ask("SELECT toUInt32(at), level, toFloat64(price), length(tags) FROM mixed ORDER BY offset"),
        "86400\tlow\t0\t0\n0\thigh\t1.25\t1"
    );
    assert!(!gateway.log().contains("sorting key"), "{}", gateway.log());
    engine.drain().assert_balanced();
}

#[test]
fn current_clickhouse_conforms_and_gets_typed_values() {
    let Some(server) = in_full_run("current_clickhouse_conforms_and_gets_typed_values", ClickHouse::current) else {
        return;
    };
    let columns = "text String, n UInt16, CONSTRAINT small CHECK n < 256";
    server.ask(&format!("CREATE TABLE events ({KEY}, {columns}) ENGINE = MergeTree ORDER BY offset"));
    run(&mut Table { relay: Relay::to(server.port), server: &server });

    ["flow", "syslog", "statsd"].iter().for_each(|records| server.create(records, records));
    server.ask(&format!(
        "CREATE TABLE typed ({KEY}, v4 IPv4, v6 Nullable(IPv6), day Date, at DateTime64(3, 'Asia/Tokyo'), ratio Float32, \
         small Int8, flag Bool, code FixedString(2), `a.b\\`'` LowCardinality(Nullable(String)), level Enum8('low' = 1, 'high' = 2), \
         price Decimal(9, 2), site String DEFAULT 'home', twice Int16 MATERIALIZED small * 2, other_fields String) {ENGINE}"
    ));
    let payloads = [
        r#"{"v4":"192.0.2.1","v6":"2001:db8::1","day":"2026-03-14T23:00:00Z","at":"2026-03-14T09:26:53.1239Z","ratio":0.5,
            "small":-3,"flag":true,"code":"x","a":{"b`'":"ü"},"level":"high","price":1.10,"site":"away"}"#,
        r#"{"offset":99}"#,
        r#"{"level":"medium"}"#,
        r#"{"v4":"2001:db8::1"}"#,
    ];
    let dir = DataDir::new();
    let engine = engine(&dir);
    publish(&engine, payloads.into_iter().map(str::to_owned));
    // Alone, the event without fields goes in the `Native` format. Everything else needs `JSONEachRow`.
    for options in ["batch: {events: 1}", "batch: {wait_ms: 200}\n  group: together"] {
        let gateway = Gateway::start(&engine, options, &server.target("default.typed"));
        wait_until("all outcomes", || {
            ["delivered", "rejected"].map(|name| gateway.metric(&format!("events_{name}_total"))) == [2, 2]
        });
        assert_eq!(
            server
                .ask("SELECT * EXCEPT (log, stream, epoch, other_fields), twice FROM typed ORDER BY offset")
                .replace('\t', "|"),
            "0|192.0.2.1|2001:db8::1|2026-03-14|2026-03-14 18:26:53.123|0.5|-3|true|x\\0|ü|high|1.1|away|-6\n\
             1|0.0.0.0|\\N|1970-01-01|1970-01-01 09:00:00.000|0|0|false|\\0\\0|\\N|low|0|home|0"
        );
        assert!(!gateway.log().contains("sorting key"), "{}", gateway.log());
        server.ask("TRUNCATE TABLE typed");
    }
    ordinary_values_are_stored_as_clickhouse_reads_them(&server);
    wait_until("both reasons", || {
        ["medium", "takes IPv4 addresses"].iter().all(|reason| dead_letters(&engine).contains(reason))
    });
    engine.drain().assert_balanced();
}

fn ordinary_values_are_stored_as_clickhouse_reads_them(server: &ClickHouse) {
    const COLUMNS: &str = "day Date, at DateTime('Asia/Tokyo'), local DateTime64(3), doc JSON, path Array(UInt32), \
                           times Array(DateTime('Asia/Tokyo')), sizes Map(String, Float64)";
    const PAYLOAD: &str = r#"{"day":"2026-01-02","at":"2026-01-02 03:04:05","local":"2026-01-02 03:04:05.678",
        "doc":{"a":[1]},"path":[64496,64497],"times":["2026-01-02 03:04:05"],"sizes":{"b":1,"a":0.5}}"#;
    server.ask(&format!("CREATE TABLE ordinary ({COLUMNS}) ENGINE = MergeTree ORDER BY day"));
    let dir = DataDir::new();
    let engine = engine(&dir);
    publish(&engine, [PAYLOAD, r#"{"path":[4294967296]}"#].into_iter().map(str::to_owned));
    let gateway = Gateway::start(&engine, "batch: {wait_ms: 50}", &server.target("ordinary"));
    wait_until("both events", || {
        gateway.metric("events_delivered_total") + gateway.metric("events_rejected_total") == 2
    });
    let parsed = server.ask(&format!("SELECT * FROM format(JSONEachRow, $${COLUMNS}$$, $${PAYLOAD}$$)"));
    assert_eq!(server.ask("SELECT * FROM ordinary"), parsed);
    engine.drain().assert_balanced();
}
