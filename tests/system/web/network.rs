//! Known traffic passes a network with the faults of real ones. Each figure that the flow recipes give must be within 5 %
//! of the truth, or name the cause.
//!
//! ```text
//!   AS 64500 ── 600 Mbit/s ──► EDGE (ingress and egress) ──► CORE ──► 192.0.2.5, which sends 100 Mbit/s back
//!   AS 64501 ─ 1500 Mbit/s ──► SLOW (20 minutes behind)  ──► CORE ──► 192.0.2.6
//! ```
//!
//! The first of these flows then passes three routers whose exports cannot be corrected. A backup of 50 Mbit/s passes
//! the routers from [`MPLS`] on, each of which invites a wrong correction.

use std::collections::BTreeSet;
use std::fs;
use std::ops::Range;
use std::process::Command;
use std::time::UNIX_EPOCH;

use eventstream_search::time;
use eventstream_support::process::capture;
use eventstream_support::recipe::ENGINE_FILE;
use eventstream_tests::bridge::wait_until;
use eventstream_tests::recipe::Recipe;
use eventstream_tests::{binaries, skipped};
use serde_json::{Value, json};

use super::browser::Browser;
use super::{import, open, search};
use crate::bridges::clickhouse_server::ClickHouse;
use crate::bridges::full_run::{in_full_run, is_full_run};
use crate::recipes::clickhouse::run_file;

/// The last byte of each router's address in 10.0.0.0/24.
const EDGE: u32 = 1;
const SLOW: u32 = 2;
const CORE: u32 = 3;
const LOSSY: u32 = 4;
const WITHOUT_RATE: u32 = 5;
const LONG_TIMEOUT: u32 = 6;
/// Its ingress monitor sees only BGP.
const MPLS: u32 = 7;
/// Only its egress records have the customer's address.
const NAT: u32 = 8;
/// It exports both directions, and names only the interface that it has sampled.
const ONE_SIDED: u32 = 9;
/// A relay holds its exports for 15 minutes of every hour.
const RELAYED: u32 = 10;
const KEPT_START: u32 = 11;
/// Its traffic is in elements 23 and 24.
const OUT_COUNTERS: u32 = 12;
/// Its sequence numbers include the message's own records, and its first message is short.
const SOFTFLOWD: u32 = 13;
/// It reports a download only at ingress, with the customer in `nat_dst_addr`.
const NAT_FIELD: u32 = 14;
/// It reports the same at ingress, and the customer's address at egress too.
const NAT_FIELD_AND_EGRESS: u32 = 15;
const EXTERNAL: &str = "external: 'exporter in {10.0.0.1, 10.0.0.2} and in_if == 1' #";
const SAMPLING_RATE: u32 = 100;
const HOUR_S: u32 = 3600;

/// The source AS, the destination, the input and output interface at every router, and Mbit/s.
type Traffic = [u32; 5];
const FLOOD: Traffic = [64_501, 0xc000_0206, 1, 2, 1500];
const DOWNLOAD: Traffic = [64_500, 0xc000_0205, 1, 2, 600];
const UPLOAD: Traffic = [64_496, 0xc633_6401, 2, 1, 100];
const CUSTOMER: u32 = 0xc000_0207;
const BACKUP: Traffic = [64_502, CUSTOMER, 1, 2, 50];
const TO_PUBLIC: Traffic = [64_502, 0xcb00_7101, 1, 2, 50];
const BGP: Traffic = [64_502, 0x0a00_0007, 1, 0, 0];
const BY_AS: [(&str, u32); 3] = [("64501", 1500), ("64500", 600), ("64496", 100)];

/// Returns the IPFIX message that a router sends at a full minute, if one arrives. It has started at `first_s`.
fn export(router: u32, first_s: u32, now_s: u32) -> Option<Vec<u32>> {
    let seen: &[_] = match router {
        EDGE => &[(DOWNLOAD, 1), (DOWNLOAD, 0), (UPLOAD, 0), (UPLOAD, 1)],
        SLOW => &[(FLOOD, 0)],
        CORE => &[(FLOOD, 0), (DOWNLOAD, 0), (UPLOAD, 0)],
        LOSSY..=LONG_TIMEOUT => &[(DOWNLOAD, 0)],
        MPLS => &[(BGP, 0), (BACKUP, 1)],
        NAT | NAT_FIELD_AND_EGRESS => &[(TO_PUBLIC, 0), (BACKUP, 1)],
        NAT_FIELD => &[(TO_PUBLIC, 0)],
        ONE_SIDED => &[([64_502, CUSTOMER, 1, 0, 50], 0), ([64_502, CUSTOMER, 0, 2, 50], 1)],
        SOFTFLOWD if now_s > first_s => &[(BACKUP, 0), (BGP, 0)],
        _ => &[(BACKUP, 0)],
    };
    let timeout_s = if router == LONG_TIMEOUT { 1800 } else { 60 };
    let own_s = if router == SLOW { now_s - 1200 } else { now_s };
    let rate = if router == WITHOUT_RATE { 0 } else { SAMPLING_RATE };
    let start_s = if router == KEPT_START { first_s } else { own_s } - timeout_s;
    let nat_dst_addr = if router >= NAT_FIELD { CUSTOMER } else { 0 };
    let records = seen.iter().flat_map(|&([src_as, dst_addr, in_if, out_if, megabits], direction)| {
        let packets = (megabits * 100 * timeout_s / SAMPLING_RATE).max(1);
        [src_as, dst_addr, in_if, out_if, direction, start_s, own_s, rate, 1250 * packets, packets, 0, 0, nat_dst_addr]
    });
    let set = |id: u32, body: Vec<u32>| [vec![id << 16 | (4 + 4 * body.len() as u32)], body].concat();
    let counters = if router == OUT_COUNTERS { [23, 24, 1, 2] } else { [1, 2, 23, 24] };
    let fields = [16, 12, 10, 14, 61, 150, 151, 34].into_iter().chain(counters).chain([226]).map(|id| id << 16 | 4);
    let template = [256 << 16 | 13].into_iter().chain(fields).collect();
    let header = vec![own_s, now_s / timeout_s * if router == SOFTFLOWD { 2 } else { seen.len() as u32 }, 1];
    let arrives = now_s.is_multiple_of(timeout_s) && !(router == LOSSY && now_s.is_multiple_of(300));
    arrives.then(|| set(10, [header, set(2, template), set(256, records.collect())].concat()))
}

/// Runs a capture of all exports through a recipe.
fn decode(recipe: &Recipe, seconds: Range<u32>, options: &[&str]) -> String {
    let mut file = vec![0xa1b2_c3d4, 0x0002_0004, 0, 0, 65_535, 101];
    let first_s = seconds.start;
    let arrival_s = |sent_s: u32, router| match (sent_s - first_s) % HOUR_S {
        past_s @ 1200..2100 if router == RELAYED => sent_s + 2100 - past_s,
        _ => sent_s,
    };
    let round = |sent_s| (EDGE..=NAT_FIELD_AND_EGRESS).map(move |router| (arrival_s(sent_s, router), sent_s, router));
    for (now_s, sent_s, router) in BTreeSet::from_iter(seconds.step_by(60).flat_map(round)) {
        let Some(message) = export(router, first_s, sent_s) else { continue };
        let bytes = 28 + 4 * message.len() as u32;
        let ip = [0x4500_0000 | bytes, 0, 0x4011_0000, 0x0a00_0000 | router, 0x7f00_0001];
        let udp = [5000 << 16 | u32::from(recipe.port(2055)), (bytes - 20) << 16];
        file.extend([&[now_s, 0, bytes, bytes][..], &ip, &udp, &message].concat());
    }
    fs::write(recipe.file("exports.pcap"), Vec::from_iter(file.into_iter().flat_map(u32::to_be_bytes))).unwrap();
    let mut command = Command::new(binaries::engine());
    command.args(["decode", "--config"]).args([ENGINE_FILE, "exports.pcap"].map(|name| recipe.file(name)));
    capture(command.args(options)).unwrap()
}

fn stamp(seconds: u32) -> String {
    time::shown(u64::from(seconds) * 1_000_000_000).replace(".000", "")
}

/// Installs a recipe whose log has the `older` events, and its own from around an hour. Returns their number too.
fn with_history(name: &str, hour: &Range<u32>, older: &[String]) -> (Recipe, usize) {
    let recipe = Recipe::install(name);
    let decoded = decode(recipe.replace("# external:", EXTERNAL), hour.start - 240..hour.end + 900, &[]);
    let stored = |event: &str| {
        let (parsed, payload) = (serde_json::from_str::<Value>(event).unwrap(), event.split_once(r#""payload":"#));
        let end_s = (time::parse(parsed["payload"]["end"].as_str().expect(event)).unwrap() / 1_000_000_000) as u32;
        let (stream, delay_s) = if parsed["payload"]["format"].is_null() { ("summaries", 300) } else { ("default", 0) };
        let line = json!({
            "stream": stream, "topic": parsed["topic"], "payload": payload.unwrap().1.strip_suffix('}'),
            "received_time_ns": u64::from(end_s + delay_s) * 1_000_000_000,
        });
        (stream, end_s, format!("{line}\n"))
    };
    let mut events = Vec::from_iter(older.iter().map(String::as_str).chain(decoded.lines()).map(stored));
    events.sort();
    import(&recipe.path("/var/lib/eventstream"), events.iter().map(|event| event.2.clone()));
    (recipe, events.len())
}

/// Returns the rows that the first release of `flow-history` wrote, without an exporter, for one router's traffic.
fn released_rows(seconds: Range<u32>) -> Vec<String> {
    let row = |start_s, (src_as, megabits): (&str, u32)| {
        let (start, end, bytes) = (stamp(start_s), stamp(start_s + 300), u64::from(megabits) * 125_000 * 300);
        let sums = format!(r#""src_as":{src_as},"count":5,"bytes":{bytes},"packets":{}"#, bytes / 1250);
        format!(r#"{{"topic":"traffic/src_as","payload":{{"start":"{start}","end":"{end}",{sums}}}}}"#)
    };
    seconds.step_by(300).flat_map(|start_s| BY_AS.map(|traffic| row(start_s, traffic))).collect()
}

/// Returns the first row that starts with `key`. A row has its text, and its bit/s.
#[track_caller]
fn find<'a>(rows: &'a [(String, f64)], key: &str) -> &'a (String, f64) {
    rows.iter().find(|(text, _)| text.starts_with(key)).unwrap_or_else(|| panic!("no {key} in {rows:?}"))
}

#[track_caller]
fn assert_true(rows: &[(String, f64)], truth: &[(&str, u32)]) {
    for &(key, megabits) in truth {
        assert!((find(rows, key).1 / 1e6 / f64::from(megabits) - 1.0).abs() < 0.05, "{key} in {rows:?}");
    }
}

/// Returns the rows of a view's table, with their averages.
fn table(browser: &mut Browser, view: &str, seconds: &Range<u32>) -> Vec<(String, f64)> {
    browser.visit(&format!("{view}&since={}&until={}", stamp(seconds.start), stamp(seconds.end)));
    browser.wait_for("!!document.querySelector('#groups td') && !document.querySelector('.running:not([hidden])')");
    let rows = browser.evaluate(
        "[...document.querySelectorAll('#groups tr:has(td)')].map((row) => [[...row.cells].map((cell) => \
         cell.textContent).join(' '), Number(row.querySelector('[data-label=average]').dataset.number)])",
    );
    serde_json::from_value(rows).unwrap()
}

fn check_alerts(start_s: u32) {
    let recipe = Recipe::install("traffic-alerts");
    let started = |recipe| {
        let output = decode(recipe, start_s..start_s + 300, &["--explain"]);
        let events = output.lines().filter_map(|line| serde_json::from_str::<Value>(&line[line.find('{')?..]).ok());
        Vec::from_iter(events.filter(|event| event["alert_state"] == "started"))
    };
    let doubled = started(recipe.replace("max_keys: 100000", "max_keys: 100"));
    assert!(doubled.len() == 2 && doubled.iter().all(|alert| alert["may_count_twice"] == true), "{doubled:?}");
    let alerts = started(recipe.replace("# external:", EXTERNAL));
    assert!(alerts.len() == 1 && alerts[0]["may_count_twice"].is_null(), "{alerts:?}");
    let flood = (alerts[0]["dst_addr"].as_str().unwrap().to_owned(), alerts[0]["bits_per_s"].as_f64().unwrap());
    assert_true(&[flood], &[("192.0.2.6", 1500)]);
}

fn check_bills(start_s: u32) {
    let output = decode(&Recipe::install("traffic-per-customer"), start_s..start_s + 600, &[]);
    let rows =
        Vec::from_iter(output.lines().map(|line| serde_json::from_str::<Value>(line).unwrap()["payload"].take()));
    for (router, megabits) in (MPLS..=NAT_FIELD_AND_EGRESS).map(|router| (router, 50)).chain([(EDGE, 600)]) {
        let own =
            rows.iter().filter(|row| row["exporter"] == format!("10.0.0.{router}") && row["dst_customer"] == "Acme");
        assert_eq!(own.filter_map(|row| row["bytes"].as_u64()).sum::<u64>(), megabits * 125_000 * 600, "{router}");
    }
}

fn check_history(hour: &Range<u32>) {
    let longer = hour.start - HOUR_S..hour.end;
    let (recipe, _) = with_history("flow-history", hour, &released_rows(longer.start..hour.start - 300));
    let engine = recipe.engine().start();
    let summed = |topic: &str, key: &str, filter: &str| {
        let range = ["--since", &stamp(hour.start), "--until", &stamp(hour.end)];
        let rows = search(&engine, &[&[topic, "--where", filter, "--by", key, "--sum", "bytes"][..], &range].concat());
        let rate = |row: &Value| row["bytes"].as_f64().unwrap() * 8.0 / f64::from(HOUR_S);
        Vec::from_iter(rows.iter().map(|row| (row[key].to_string(), rate(row))))
    };
    assert_true(&summed("traffic/src_as", "src_as", "exporter"), &BY_AS);
    assert_true(&summed("traffic/in_if", "in_if", "exporter == 10.0.0.1"), &[("1", 600), ("2", 100)]);
    assert_true(&summed("traffic/out_if", "out_if", "exporter == 10.0.0.1"), &[("1", 100), ("2", 600)]);
    for router in [MPLS, NAT, RELAYED, KEPT_START, OUT_COUNTERS, SOFTFLOWD] {
        let filter = format!("exporter == 10.0.0.{router} and not in_copy");
        let range = ["--since", &stamp(hour.start), "--until", &stamp(hour.end), "--every", "5m", "--spread", "5m"];
        let rows = search(&engine, &[&["flows/#", "--where", &filter, "--sum", "bytes"][..], &range].concat());
        let is_flat = |row: &Value| (49e6..52e6).contains(&(row["bytes"].as_f64().unwrap() * 8.0 / 300.0));
        assert!(rows.len() == 12 && rows.iter().all(is_flat), "{router}: {rows:?}");
    }
    let lossy = search(&engine, &["flows/#", "--since", "3h", "--where", "lost_flows", "--by", "exporter"]);
    assert!(lossy.len() == 1 && lossy[0]["exporter"] == format!("10.0.0.{LOSSY}"), "{lossy:?}");

    let Some(mut browser) = open("figures_are_true_or_name_the_cause", &engine, "") else { return };
    assert_true(&table(&mut browser, "explore?topic=traffic/src_as&by=src_as&unit=bits", &longer), &BY_AS);
    let links = table(&mut browser, "links?", hour);
    let truth = [("10.0.0.1 1 in", 600), ("10.0.0.1 1 out", 100), ("10.0.0.2 1 in", 1500), ("10.0.0.3 2 out", 2100)];
    assert_true(&links, &truth);
    assert!(truth.iter().all(|(link, _)| !find(&links, link).0.contains('⚠')), "{links:?}");
    assert_true(&table(&mut browser, "explore?by=src_as&unit=bits", hour), &BY_AS);
    for view in
        ["links?", "explore?topic=flows/%23&by=exporter&unit=bits", "explore?topic=traffic/in_if&by=exporter&unit=bits"]
    {
        // Most of this day is from before the first start.
        let day = table(&mut browser, view, &(hour.end - 24 * HOUR_S..hour.end));
        let (key, megabits) = if view == "links?" { ("10.0.0.1 1 in", 600) } else { ("10.0.0.3", 2200) };
        assert_true(&day, &[(key, megabits)]);
        assert!(!find(&day, key).0.contains('⚠'), "{view}: {day:?}");
    }
    let first = table(&mut browser, "links?", &(hour.start - 300..hour.end));
    assert!(find(&first, "10.0.0.1 1 in").0.contains("first reports"), "{first:?}");
    let routers =
        table(&mut browser, "explore?topic=traffic/in_if&by=exporter&unit=bits&where=exporter+in+10.0.0.0/29", hour);
    for (router, cause) in [(LOSSY, "lost exports"), (WITHOUT_RATE, "sampling rate"), (LONG_TIMEOUT, "long flows")] {
        assert!(find(&routers, &format!("10.0.0.{router}")).0.contains(cause), "{cause}: {routers:?}");
    }
    let view = "explore?topic=traffic/in_if&by=exporter&unit=bits&where=exporter+in+{10.0.0.7,10.0.0.8/29}";
    let others = table(&mut browser, view, hour);
    for router in MPLS..=SOFTFLOWD {
        let (text, _) = find(&others, &format!("10.0.0.{router}"));
        match router {
            ONE_SIDED => assert!(text.contains("unmatched copies"), "{text}"),
            RELAYED => assert!(text.matches(" 50 Mbit/s").count() == 3 && !text.contains('⚠'), "{text}"),
            _ => assert!(!text.contains('⚠'), "{text}"),
        }
    }
    engine.drain().assert_balanced();
}

fn check_clickhouse(hour: &Range<u32>) {
    let Some(server) = in_full_run("figures_are_true_in_clickhouse", ClickHouse::current) else { return };
    let (recipe, count) = with_history("flows-to-clickhouse", hour, &[]);
    server.create("flow", "flows");
    run_file(&server, &recipe, "tables.sql");
    let engine = recipe.replace("127.0.0.1:8123", &format!("127.0.0.1:{}", server.port)).engine().start();
    wait_until("all flows", || server.ask("SELECT count() FROM flows") == count.to_string());
    engine.drain().assert_balanced();
    let summed = |key: &str, source: &str| {
        let range = format!("period >= {} AND period < {}", hour.start, hour.end);
        let rows =
            server.ask(&format!("SELECT {key}, sum(total_bytes) * 8 / {HOUR_S} FROM {source} AND {range} GROUP BY 1"));
        let cells = rows.lines().map(|row| row.split_once('\t').unwrap());
        Vec::from_iter(cells.map(|(key, rate)| (key.replace("::ffff:", ""), rate.parse().unwrap())))
    };
    assert_true(&summed("src_as", "networks_5m WHERE NOT uncounted"), &BY_AS);
    for link in ["in_if = 1 AND NOT in_copy", "out_if = 2 AND NOT out_copy"] {
        let truth = [("10.0.0.1", 600), ("10.0.0.2", 1500), ("10.0.0.3", 2100)];
        assert_true(&summed("exporter", &format!("interfaces_5m WHERE {link}")), &truth);
    }
    // The last query has a row for each router, and a column for each cause.
    let doubts = run_file(&server, &recipe, "queries.sql").pop().unwrap();
    let causes = doubts.lines().map(|row| row.split('\t').skip(2).position(|count| count != "0"));
    let found = Vec::from_iter((EDGE..).zip(causes).filter_map(|(router, cause)| Some((router, cause?))));
    assert_eq!(found, [(LOSSY, 3), (WITHOUT_RATE, 1), (LONG_TIMEOUT, 2), (ONE_SIDED, 4)], "{doubts}");
}

#[test]
fn figures_are_true_or_name_the_cause() {
    let end_s = UNIX_EPOCH.elapsed().unwrap().as_secs() as u32 / 300 * 300 - 1200;
    let hour = end_s - HOUR_S..end_s;
    check_alerts(hour.start);
    check_bills(hour.start);
    check_clickhouse(&hour);
    check_history(&hour);
}

#[test]
fn links_are_true_over_eight_hours_of_summaries() {
    const TEST: &str = "links_are_true_over_eight_hours_of_summaries";
    if !is_full_run() {
        return skipped(TEST, "it decodes eight hours of flows, so only `cargo xtask verify --full` runs it");
    }
    let end_s = UNIX_EPOCH.elapsed().unwrap().as_secs() as u32 / 300 * 300 - 1200;
    let hours = end_s - 8 * HOUR_S..end_s;
    let (recipe, _) = with_history("flow-history", &hours, &[]);
    let engine = recipe.engine().start();
    let Some(mut browser) = open(TEST, &engine, "senders") else { return };
    let links = table(&mut browser, "links?", &hours);
    let truth = [("10.0.0.1 1 in", 600), ("10.0.0.1 1 out", 100), ("10.0.0.2 1 in", 1500), ("10.0.0.3 2 out", 2100)];
    assert_true(&links, &truth);
    assert!(find(&links, "10.0.0.1 1 in").0.matches("600 Mbit/s").count() == 3, "{links:?}");
    assert!(find(&links, &format!("10.0.0.{LOSSY} 1 in")).0.contains("lost exports"), "{links:?}");
    let topics = "performance.getEntriesByType('resource').map(({name}) => new URL(name).searchParams) \
                  .filter((it) => it.has('links')).map((it) => JSON.parse(it.get('search')).filter).sort()";
    assert_eq!(browser.evaluate(topics), json!(["traffic/in_if", "traffic/out_if"]));

    // The edge router's links have four records a minute.
    browser.click("#groups a[href*='link=10.0.0.1+1']");
    browser.wait_for_text("#status", "10.0.0.1 1, in bit/s");
    browser.click("#to-events");
    browser.wait_for_text("#status", "1,920 events");
    engine.drain().assert_balanced();
}
