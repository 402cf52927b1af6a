//! The CPU time to store a light load with the threads of a larger host, and the memory of a shard.

use eventstream_harness::row::{Better, Row};
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::{Setup, sum};
use eventstream_tests::ports::free_ports;
use eventstream_tools::devices::{Flows, Syslog, Traffic};

use crate::Scale;
use crate::peers::{FLOWS_PER_SECOND, send};

/// The first layout is the default from three cores on: a shard for the socket, and one for TCP.
const LAYOUTS: [(&str, &str); 3] = [
    ("two shards", "shards: 2"),
    ("one thread", "shards: 1"),
    (
        "stages on three threads",
        "mode: explicit, runners: [{name: a, agents: [udp-0, tcp-0]}, {name: b, agents: [dispatcher-0]}, \
         {name: c, agents: ['*']}]",
    ),
];

/// A decoder, its traffic, and the records per second.
type Load = (&'static str, Traffic, f64);

fn record_ns(scale: Scale, layout: &str, (decoder, traffic, per_second): Load) -> f64 {
    let (dir, [port]) = (DataDir::new(), free_ports());
    let config = format!("layout: {{{layout}}}\ninputs: [{{udp_port: {port}, decode: {decoder}, topic: t}}]\n");
    let engine = Setup::default().config(&dir.storage("")).config(&config).start();
    let before = engine.cpu_time();
    let count = send(traffic, port, if scale.is_measured { 4 * per_second as usize } else { 100 }, per_second);
    engine.wait_until("the records", |status| sum(status, "/events/processed") == count);
    let took = engine.cpu_time() - before;
    engine.drain().assert_balanced();
    took.as_nanos() as f64 / count as f64
}

/// Returns the resident memory of an idle engine with a log, and a socket on each shard.
fn idle_mebibytes(shards: u32) -> f64 {
    let (dir, config) = (DataDir::new(), format!("layout: {{shards: {shards}}}\nudp: {{sockets: {shards}}}\n"));
    let engine = Setup::default().config(&dir.storage("")).config(&config).start();
    engine.status();
    engine.resident_bytes() as f64 / f64::from(1 << 20)
}

pub fn measure(case: &str, scale: Scale) -> Vec<Row> {
    let mut rows = Vec::new();
    for (metric, load) in [
        ("CPU to store syslog", ("syslog", Traffic::Syslog(Syslog::default()), 20_000.0)),
        ("CPU to store flows", ("flow", Traffic::Flows(Flows::varied()), FLOWS_PER_SECOND)),
    ] {
        let round = |_| LAYOUTS.map(|(_, layout)| record_ns(scale, layout, load));
        let rounds = Vec::from_iter((0..scale.rounds.min(3)).map(round));
        let of = |index: usize| Vec::from_iter(rounds.iter().map(|round| round[index]));
        let row = |index: usize| {
            Row::of_rounds((case, metric, "ns/record"), &of(0), LAYOUTS[index].0, &of(index), Better::Less)
        };
        rows.extend((1..LAYOUTS.len()).map(row));
    }
    let shard = (idle_mebibytes(16) - idle_mebibytes(1)) / 15.0;
    rows.push(Row::of_rounds((case, "memory of an idle shard", "MiB"), &[shard], "", &[], Better::Less));
    rows
}
