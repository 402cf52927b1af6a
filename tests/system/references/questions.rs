//! An operator's questions about flows have the same answers as in nfdump, or in DuckDB where nfdump cannot ask them.

use std::cmp::Reverse;
use std::net::Ipv4Addr;
use std::time::UNIX_EPOCH;

use eventstream_support::process::capture;
use eventstream_tests::bridge::wait_until;
use serde_json::Value;

use super::{Collectors, flow_tools, unread_bytes};
use crate::bridges::flows::{duckdb, python};
use crate::bridges::full_run::in_full_run;
use crate::web::{search, wait_until_stored};

const FLOWS: u32 = 6000;
const HOSTS: u32 = 0x0a00_0000;

/// Returns a NetFlow v5 datagram. A flow's size identifies it, and its two sides always differ.
fn datagram(first: u32, random: &mut fastrand::Rng) -> Vec<u8> {
    let (uptime_ms, now_s) = (10_000_000, UNIX_EPOCH.elapsed().unwrap().as_secs() as u32);
    let mut words = vec![5 << 16 | 30, uptime_ms, now_s, 0, first, 0];
    for number in first..first + 30 {
        // The busiest sources have the fewest destinations.
        let source = random.u32(1..512).ilog2();
        let hosts = [source, source + 1 + random.u32(..1 + (8 - source).pow(3))].map(|host| HOSTS + host);
        let ports = ([22, 53, 443][random.usize(..3)] << 16 | random.u32(1024..1100)).rotate_left(16 * random.u32(..2));
        let duration_ms = if number % 9 == 0 { 0 } else { 10 * (number * 7 % FLOWS) + 3 };
        words.extend([hosts[0], hosts[1], 0, 0, random.u32(1..900), 1000 * (1 + number * 11 % FLOWS)]);
        words.extend([uptime_ms - duration_ms, uptime_ms, ports, random.u32(..64) << 16 | 6 << 8, 0, 0]);
    }
    words.into_iter().flat_map(u32::to_be_bytes).collect()
}

#[test]
fn answers_equal_those_of_nfdump() {
    let (scratch, mut random) = (tempfile::tempdir().unwrap(), fastrand::Rng::with_seed(1));
    let Some(command) = flow_tools("answers_equal_those_of_nfdump", scratch.path()) else { return };
    let mut collectors = Collectors::start("decode: flow, topic: flows", |port| {
        command("bin/nfcapd", &format!("-b 127.0.0.1 -p {port} -w flows"))
    });
    for first in (0..FLOWS).step_by(30) {
        collectors.send(&datagram(first, &mut random));
        if first % 900 == 0 {
            wait_until("nfcapd to read", || unread_bytes(collectors.ports[1]) == Some(0));
        }
    }
    collectors.stop_reference();
    wait_until_stored(&collectors.engine, "flows", FLOWS.into());
    let ours = |options: &str, more: &[&str]| {
        search(&collectors.engine, &[&["flows"], &Vec::from_iter(options.split(' '))[..], more].concat())
    };
    let nfdump = |options: &str, filter: &str| {
        std::fs::write(scratch.path().join("filter"), filter).unwrap();
        capture(&mut command("bin/nfdump", &format!("-R flows -q -N -f filter {options}"))).unwrap()
    };
    let assert_same_flows = |question: &str, ours: Vec<Value>, theirs: String| {
        let size = |event: &Value| {
            serde_json::from_str::<Value>(event["payload"].as_str().unwrap()).unwrap()["bytes"].to_string()
        };
        assert!((10..FLOWS as usize).contains(&ours.len()), "{question} selects {}", ours.len());
        assert_eq!(Vec::from_iter(ours.iter().map(size)), Vec::from_iter(theirs.split_whitespace()), "{question}");
    };

    for (filter, theirs) in [
        ("*_addr == 10.0.0.7", "host 10.0.0.7"),
        ("*_addr not in 10.0.0.8/30", "not net 10.0.0.8/30"),
        ("*_port == 53", "port 53"),
        ("*_port != 53", "not port 53"),
        ("tcp_flags has syn and not tcp_flags has ack", "flags S and not flags A"),
        ("tcp_flags has fin+psh+urg", "flags FPU"),
        ("tcp_flags == syn+ack", "flags 18"),
        ("duration > 30.5", "duration > 30500"),
        ("bits_per_s >= 1e6", "bps > 999999"),
        ("packets_per_s >= 20", "pps > 19"),
    ] {
        assert_same_flows(filter, ours("--where", &[filter]), nfdump("-o fmt:%byt", theirs));
    }
    let list = String::from_iter((0..10_000).map(|index| format!("{}\n", Ipv4Addr::from(HOSTS + 3 * index))));
    let file = scratch.path().join("list");
    std::fs::write(&file, format!("\u{feff}# hosts\n{list}").replace('\n', "\r\n")).unwrap();
    let listed = ours("--where", &["*_addr in @hosts", "--list", &format!("hosts={}", file.display())]);
    assert_same_flows("the list", listed, nfdump("-o fmt:%byt", &format!("ip in [ {list} ]")));
    // nfdump 1.7.1 cannot order single flows by their rate, so its column is sorted here.
    for (field, column) in [("bytes", "byt"), ("bits_per_s", "bps"), ("duration", "td")] {
        let table = nfdump(&format!("-o fmt:%{column},%byt"), "any").replace([' ', ':', '.'], "");
        let mut rows = Vec::from_iter(table.lines().filter_map(|line| line.split_once(',')));
        rows.sort_by_key(|(value, _)| Reverse(value.parse::<u64>().unwrap()));
        assert_same_flows(
            field,
            ours("--top 20 --sort", &[field]),
            Vec::from_iter(rows[..20].iter().map(|row| row.1)).join(" "),
        );
    }
    let text = |value: &Value| value.to_string().replace('"', "");
    for (key, statistic) in [("*_addr", "ip"), ("*_port", "port")] {
        let rows = ours("--sum bytes --top 10 --by", &[key]);
        let rows = Vec::from_iter(rows[..10].iter().map(|row| [key, "count", "bytes"].map(|name| text(&row[name]))));
        let table = nfdump(&format!("-s {statistic}/bytes -n 10 -o csv"), "any");
        let theirs = table
            .lines()
            .filter(|line| line.starts_with('2'))
            .map(|line| [4, 5, 9].map(|at| line.split(',').nth(at).unwrap().trim()));
        assert_eq!(rows, Vec::from_iter(theirs));
    }

    if let Some(duckdb) = in_full_run("scanners_equal_those_of_duckdb", duckdb) {
        std::fs::write(scratch.path().join("flows.csv"), nfdump("-o fmt:%sa,%da", "any").replace(' ', "")).unwrap();
        let query = "SELECT column0, count(DISTINCT column1) FROM read_csv('flows.csv', header = false) GROUP BY 1 ORDER BY 2 DESC";
        let script = format!("import duckdb, json; print(json.dumps(dict(duckdb.sql({query:?}).limit(3).fetchall())))");
        let theirs: Value = serde_json::from_str(&python(&duckdb, &script, scratch.path())).unwrap();
        for row in &ours("--by src_addr --distinct dst_addr --sort distinct_dst_addr --top 3", &[])[..3] {
            let [estimate, exact] =
                [&row["distinct_dst_addr"], &theirs[text(&row["src_addr"])]].map(|count| count.as_f64().unwrap_or(0.0));
            assert!((estimate / exact - 1.0).abs() < 0.05, "{row}: {theirs}");
        }
    }
    collectors.engine.drain().assert_balanced();
}
