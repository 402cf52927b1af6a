//! With the shortest configuration, a search, a summary and the page all give the traffic that routers have carried.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, UdpSocket};
use std::time::UNIX_EPOCH;

use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::Setup;
use eventstream_tests::ports::free_ports;
use serde_json::Value;

use super::{fetch_browser, open, search, wait_until_stored};

const SERVER: u32 = Ipv4Addr::new(198, 51, 100, 1).to_bits();
const PUBLIC: u32 = Ipv4Addr::new(203, 0, 113, 1).to_bits();
const DOWNLOAD_COUNT: u32 = 200;

/// The ways in which a router reports a download.
#[derive(Clone, Copy, PartialEq)]
enum Router {
    Plain,
    Sampled,
    BothDirections,
    /// Only the egress record has the host's address.
    Nat,
    /// The download is the reply to the host's flow.
    Firewall,
    /// Its clock is three hours slow.
    Slow,
}
const ROUTERS: [Router; 6] =
    [Router::Plain, Router::Sampled, Router::BothDirections, Router::Nat, Router::Firewall, Router::Slow];

impl Router {
    /// Returns the source, destination, direction, sampling rate, bytes and reverse bytes of each record.
    fn records(self, host: u32, bytes: u32) -> Vec<[u32; 6]> {
        match self {
            Self::Plain | Self::Slow => vec![[SERVER, host, 0, 1, bytes, 0]],
            Self::Sampled => vec![[SERVER, host, 0, 100, bytes / 100, 0]],
            Self::BothDirections => vec![[SERVER, host, 0, 1, bytes, 0], [SERVER, host, 1, 1, bytes, 0]],
            Self::Nat => vec![[SERVER, PUBLIC, 0, 1, bytes, 0], [SERVER, host, 1, 1, bytes, 0]],
            Self::Firewall => vec![[host, SERVER, 0, 1, 0, bytes]],
        }
    }

    /// Returns an IPFIX message with flows that have lasted `seconds`.
    fn export(self, sequence: u32, seconds: u32, records: &[[u32; 6]]) -> Vec<u8> {
        let now_s = UNIX_EPOCH.elapsed().unwrap().as_secs() as u32 - if self == Self::Slow { 3 * 3600 } else { 0 };
        let set = |id: u32, body: Vec<u32>| [vec![id << 16 | (4 + 4 * body.len() as u32)], body].concat();
        let fields = [8, 12, 61, 34, 1, 232, 10, 14, 150, 151].map(|id| id << 16 | 4);
        let template = [&[256 << 16 | fields.len() as u32][..], &fields].concat();
        let data = records.iter().flat_map(|record| [&record[..], &[1, 2, now_s - seconds, now_s]].concat()).collect();
        let message = set(10, [vec![now_s, sequence, 1], set(2, template), set(256, data)].concat());
        message.into_iter().flat_map(u32::to_be_bytes).collect()
    }
}

/// Adds up the bytes of rows by a field.
fn totals(rows: &[Value], key: &str) -> BTreeMap<String, u64> {
    let mut totals = BTreeMap::new();
    for row in rows.iter().filter(|row| row["bytes"] != 0) {
        *totals.entry(row[key].as_str().unwrap_or("").to_owned()).or_default() += row["bytes"].as_u64().unwrap();
    }
    totals
}

#[test]
fn seeded_traffic_has_the_same_totals_everywhere() {
    fetch_browser();
    let [port] = free_ports();
    let dir = DataDir::new();
    let summaries =
        "{topic: total, every: 10s, sum: [bytes]}, {topic: hosts, every: 10s, by: [dst_addr], sum: [bytes]}";
    let input = format!("inputs: [{{udp_port: {port}, decode: flow, topic: flows, summaries: [{summaries}]}}]\n");
    let setup = Setup::default().with_http().config(&(dir.storage("fsync: never") + &input));
    let engine = setup.start();

    let mut random = fastrand::Rng::with_seed(1);
    let mut senders = [2, 3, 4, 5, 6, 7].map(|last| (UdpSocket::bind((Ipv4Addr::new(127, 0, 0, last), 0)).unwrap(), 0));
    let mut by_host = BTreeMap::<String, u64>::new();
    let mut total = 0;
    for _ in 0..DOWNLOAD_COUNT {
        let index = random.usize(..ROUTERS.len());
        let host = Ipv4Addr::new(10, 0, 0, 1 + index as u8);
        let bytes = 100 * random.u32(10_000..100_000);
        let records = ROUTERS[index].records(host.to_bits(), bytes);
        let (socket, sequence) = &mut senders[index];
        socket.send_to(&ROUTERS[index].export(*sequence, random.u32(1..60), &records), ("127.0.0.1", port)).unwrap();
        *sequence += records.len() as u32;
        total += u64::from(bytes);
        // A translated download counts for both of its addresses.
        for address in [Some(host), (ROUTERS[index] == Router::Nat).then_some(PUBLIC.into())].into_iter().flatten() {
            *by_host.entry(address.to_string()).or_default() += u64::from(bytes);
        }
    }
    wait_until_stored(&engine, "flows", senders.iter().map(|(_, sequence)| u64::from(*sequence)).sum());
    // A stop publishes the open windows.
    engine.drain().assert_balanced();
    let engine = setup.start();

    let summed = |key, arguments: &[&str]| totals(&search(&engine, &[arguments, &["--sum", "bytes"]].concat()), key);
    for arguments in [&["flows"][..], &["flows", "--every", "10s"], &["total"]] {
        assert_eq!(summed("", arguments)[""], total, "{arguments:?}");
    }
    for topic in ["flows", "hosts"] {
        assert_eq!(summed("dst_addr", &[topic, "--by", "dst_addr"]), by_host, "{topic}");
    }
    let behind_nat = by_host["10.0.0.4"];
    assert_eq!(summed("", &["flows", "--where", "*_addr == 10.0.0.4"])[""], behind_nat);
    let both_sides = summed("*_addr", &["flows", "--by", "*_addr"]);
    assert_eq!([both_sides["10.0.0.4"], both_sides["198.51.100.1"]], [behind_nat, total]);
    let at_router = summed("*_addr", &["flows", "--where", "source == 127.0.0.5", "--by", "*_addr"]);
    assert_eq!([at_router["10.0.0.4"], at_router["198.51.100.1"]], [behind_nat; 2]);
    let forward = summed("", &["flows", "--both-directions=false"]);
    assert_eq!(forward[""], total - by_host["10.0.0.5"]);
    let spread = search(&engine, &["flows", "--where", "source == 127.0.0.7", "--every", "10s", "--sum", "bytes"]);
    assert!((6..=8).contains(&spread.len()), "the slow router's flows span the last minute: {spread:?}");

    let view = "explore?topic=flows&by=dst_addr&unit=sum:bytes&range=15m";
    if let Some(mut browser) = open("seeded_traffic_has_the_same_totals_everywhere", &engine, view) {
        browser.wait_for("!!document.querySelector('#groups td') && !document.querySelector('.running:not([hidden])')");
        let rows = browser.evaluate(
            "[...document.querySelectorAll('#groups tbody tr')].map((row) => ({ host: row.cells[0].textContent \
             .match(/[\\d.]+/)[0], bytes: Number(row.querySelector('[data-label=total]').dataset.number) }))",
        );
        assert_eq!(totals(rows.as_array().unwrap(), "host"), by_host);
    }
    engine.drain().assert_balanced();
}
