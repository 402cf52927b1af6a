//! Measures Explore's chart of the ten busiest among 1,000 interfaces, in 5-minute intervals over 30 days. The log has the
//! rows of one summary of the recipe `flow-history`.

use std::sync::Arc;

use eventstream_core::frame::{Class, Priority};
use eventstream_core::log_options::{Fsync, LogOptions};
use eventstream_core::runtime::clock::unix_now;
use eventstream_harness::row::Row;
use eventstream_search::time::shown;
use eventstream_storage::directory::{DataDirectory, Owner};
use eventstream_storage::disk::RealDisk;
use eventstream_storage::format::Record;
use eventstream_storage::log::EventLog;
use eventstream_support::http;
use eventstream_tests::client::event;
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::Setup;
use serde_json::{Value, json};

use crate::Scale;
use crate::peers::{Costs, Query, compare, of_duckdb};
use crate::size::directory_bytes;

const INTERFACES: u64 = 1000;
const WINDOW_NS: u64 = 300_000_000_000;
/// About the rows of an hour, after which the recipe closes a segment.
const SEGMENT_BYTES: u64 = 3 << 20;
/// Lists the amounts of each top interface, and then those of the others.
const CHART: Query = [
    "chart of 30 days",
    "",
    "",
    "WITH top AS (SELECT exporter, in_if, row_number() OVER (ORDER BY sum(bytes) DESC) AS place \
     FROM data GROUP BY 1, 2 ORDER BY place LIMIT 10) \
     SELECT place, sum(bytes) FROM data LEFT JOIN top USING (exporter, in_if) GROUP BY place, start ORDER BY place, start",
];

/// Returns the rows of a window, in the order of their rank.
fn rows(start_ns: u64, random: &mut fastrand::Rng) -> impl Iterator<Item = String> + use<> {
    let [start, end] = [start_ns, start_ns + WINDOW_NS].map(|time_ns| shown(time_ns).replace(".000", ""));
    let mut ranked =
        Vec::from_iter((0..INTERFACES).map(|link| (random.u64(1 << 36..1 << 38) / (1 + link * 7 % INTERFACES), link)));
    ranked.sort();
    ranked.into_iter().rev().map(move |(bytes, link)| {
        let (router, port, packets, count) = (link / 20, link % 20, bytes / 900, bytes / 50_000);
        let key = format!(r#""exporter":"10.{router}.0.1","in_if":{}"#, 500 + 3 * port);
        let names =
            format!(r#""in_if_name":"xe-0/0/{port}","in_if_description":"customer {link}","in_if_speed":10000000000"#);
        format!(
            r#"{{"start":"{start}","end":"{end}",{key},{names},"count":{count},"bytes":{bytes},"packets":{packets}}}"#
        )
    })
}

fn history(since_ns: u64, window_count: u64) -> DataDir {
    let (dir, mut random) = (DataDir::new(), fastrand::Rng::with_seed(1));
    let directory = DataDirectory::lock_or_make(&dir.path(), Owner::this("the benchmark", "")).unwrap();
    let options = LogOptions { fsync: Fsync::Never, segment_bytes: SEGMENT_BYTES, ..LogOptions::new("default") };
    let (mut log, _) = EventLog::open(Arc::new(RealDisk), &directory.stream("default"), options).unwrap();
    for start_ns in (0..window_count).map(|index| since_ns + index * WINDOW_NS) {
        for row in rows(start_ns, &mut random) {
            let frame = event(Priority::Medium, "traffic/in_if", row.as_bytes());
            log.append(&Record::event(start_ns + 2 * WINDOW_NS, Class::Transactional, &frame)).unwrap();
        }
        log.write(0).and_then(|()| log.view().compress_closed()).unwrap();
    }
    log.close(0).and_then(|()| log.view().compress_closed()).unwrap();
    dir
}

pub fn measure(case: &str, scale: Scale) -> Vec<Row> {
    let window_count = if scale.is_measured { 30 * 288 } else { 5 };
    let [since_ns, until_ns] = [window_count, 0].map(|age| (unix_now() / WINDOW_NS - 2 - age) * WINDOW_NS);
    let dir = history(since_ns, window_count);
    let search = json!({
        "filter": "traffic/in_if", "since": shown(since_ns), "until": shown(until_ns), "every": "5m", "spread": "6h",
        "by": ["exporter", "in_if"], "sum": ["bytes"], "top": 10, "both_directions": true,
    });
    let path = search
        .to_string()
        .bytes()
        .fold("/events/data?chart=true&search=".to_owned(), |path, byte| path + &format!("%{byte:02x}"));
    let engine = Setup::default().with_http().config(&dir.storage("retention_age_ms: 366d")).start();
    let mut lines = String::new();
    let round = |_| {
        let before = engine.cpu_time();
        lines = http::get(engine.http_port(), &path).unwrap().body;
        (engine.cpu_time() - before).as_nanos() as f64
    };
    let query_ns = vec![(0..scale.rounds).map(round).collect()];
    engine.drain().assert_balanced();

    let chart = &serde_json::from_str::<Value>(lines.lines().nth_back(1).unwrap()).unwrap()["chart"];
    let amounts =
        |list: &Value| Vec::from_iter(list.as_array().unwrap().iter().map(|amount| amount.as_f64().unwrap() as u64));
    let top = Vec::from_iter(chart["series"].as_array().unwrap().iter().map(|series| amounts(&series["amounts"])));
    let others = amounts(&chart["totals"])
        .into_iter()
        .enumerate()
        .map(|(at, total)| top.iter().fold(total, |rest, series| rest - series[at]));
    let disk_bytes = vec![directory_bytes(&dir.path().join("log/default")) as f64];
    let ours = Costs { disk_bytes, query_ns, top_sums: top.concat().into_iter().chain(others).collect() };
    compare(case, window_count * INTERFACES, &[CHART], &ours, ("DuckDB", of_duckdb(scale, &dir, &[CHART])))
}
