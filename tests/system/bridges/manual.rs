//! Runs the manual's queries on records whose totals are known.

use eventstream_tests::bridge::{Gateway, engine, publish, schema, wait_until};
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::skipped;

use super::clickhouse_server::ClickHouse;
use super::flows::{duckdb, python};
use super::full_run::in_full_run;
use super::postgres_server::Postgres;

/// An unsampled flow, a sampled one, the second report of a running total at a fractional rate, a copy, and a
/// firewall's two directions, as counters and as running totals.
const FLOWS: [&str; 6] = [
    r#"{"src_addr":"10.0.0.1","dst_addr":"192.0.2.9","bytes":100}"#,
    r#"{"src_addr":"10.0.0.1","dst_addr":"192.0.2.9","bytes":100,"sampling_rate":1000}"#,
    r#"{"src_addr":"10.0.0.1","dst_addr":"192.0.2.9","bytes":900,"delta_bytes":10,"sampling_rate":3,"sampling_ratio":2.5}"#,
    r#"{"src_addr":"10.0.0.1","dst_addr":"192.0.2.9","bytes":100,"uncounted":true}"#,
    r#"{"src_addr":"10.0.0.1","dst_addr":"192.0.2.9","bytes":1,"reverse_bytes":2,"sampling_rate":1000}"#,
    r#"{"src_addr":"10.0.0.1","dst_addr":"192.0.2.9","reverse_bytes":900,"delta_reverse_bytes":400}"#,
];
const TOTAL: f64 = 103_525.0;

/// Returns each part of `page` that begins with `start`, up to the next `end`.
fn queries<'a>(page: &'a str, start: &str, end: char) -> Vec<&'a str> {
    let texts = page.match_indices(start).filter_map(|(index, _)| page[index..].split(end).next());
    let texts: Vec<_> = texts.collect();
    assert!(!texts.is_empty(), "the page has no query");
    texts
}

fn deliver(target: &str, payloads: &[&str]) {
    let dir = DataDir::new();
    let engine = engine(&dir);
    publish(&engine, payloads.iter().map(|payload| (*payload).to_owned()));
    let gateway = Gateway::start(&engine, "batch: {wait_ms: 20}", target);
    wait_until("all events", || gateway.metric("events_delivered_total") == payloads.len() as u64);
    engine.drain().assert_balanced();
}

#[test]
fn the_postgres_query_gives_true_totals() {
    let database = match Postgres::start() {
        Ok(database) => database,
        Err(reason) => return skipped("the_postgres_query_gives_true_totals", &reason),
    };
    database.ask(&schema("flow", "postgres", "flows"));
    deliver(&format!("postgres: {{url: '{}', table: flows}}", database.url()), &FLOWS);
    for query in queries(include_str!("../../../docs/databases.md"), "\nSELECT ", ';') {
        assert_eq!(database.ask(query), format!("10.0.0.1|{TOTAL}"));
    }
}

#[test]
fn the_clickhouse_queries_give_true_totals() {
    let Some(server) = in_full_run("the_clickhouse_queries_give_true_totals", ClickHouse::current) else { return };
    let page = include_str!("../../../docs/databases.md");
    server.create("flow", "flows");
    queries(page, "\nCREATE ", ';').iter().for_each(|statement| _ = server.ask(statement));
    deliver(&server.target("flows"), &FLOWS);
    for query in queries(page, "\n  SELECT ", '"').into_iter().chain(["SELECT sum(total) FROM traffic"]) {
        // The flows may arrive in two minutes.
        let query = if query.contains("AS total") { format!("SELECT sum(total) FROM ({query})") } else { query.into() };
        assert_eq!(server.ask(&query).parse(), Ok(TOTAL), "{query}");
    }
}

#[test]
fn the_duckdb_query_accepts_a_range_of_hours() {
    let Some(duckdb) = in_full_run("the_duckdb_query_accepts_a_range_of_hours", duckdb) else { return };
    let archive = tempfile::tempdir().unwrap();
    let target = format!("parquet: {{directory: {}, schema: syslog, file_age_ms: 20}}", archive.path().display());
    deliver(&target, &[r#"{"hostname":"h","app":"db","severity":3}"#, r#"{"hostname":"h","app":"db","severity":6}"#]);
    // Only an hour with a leading zero looks like text to DuckDB.
    let morning = archive.path().join("date=2200-01-01/hour=09");
    std::fs::create_dir_all(&morning).unwrap();
    for (number, file) in eventstream_tests::bridge::parquet::files(archive.path()).iter().enumerate() {
        std::fs::rename(file, morning.join(format!("{number}.parquet"))).unwrap();
    }
    for query in queries(include_str!("../../../docs/parquet.md"), "\n  SELECT ", '"') {
        let query = query.replace("/tmp/eventstream-archive/", "").replace("BETWEEN 0 AND 23", "BETWEEN 8 AND 17");
        let script = format!("import duckdb; print(duckdb.sql({query:?}).fetchall())");
        assert_eq!(python(&duckdb, &script, archive.path()), "[('h', 'db', 2, 1)]");
    }
}
