//! The CPU time of each stage per stored flow.

use std::fs;

use eventstream_harness::row::{Better, Row};
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::{Engine, Setup, sum};
use eventstream_tests::ports::free_ports;

use crate::Scale;
use crate::peers::{FLOWS_PER_SECOND, send_flows};

const METRICS: [&str; 3] = ["receive to worker", "encode, write and sync", "compress"];

/// Returns the CPU time of the threads with this name, in nanoseconds.
fn thread_ns(engine: &Engine, name: &str) -> f64 {
    let time = |thread: fs::DirEntry| {
        let read = |file| fs::read_to_string(thread.path().join(file)).ok();
        read("comm").filter(|found| found.trim_end() == name)?;
        read("schedstat")?.split(' ').next()?.parse::<f64>().ok()
    };
    fs::read_dir(format!("/proc/{}/task", engine.pid().as_raw_nonzero())).unwrap().flatten().filter_map(time).sum()
}

fn round(scale: Scale) -> [f64; METRICS.len()] {
    let (dir, [port]) = (DataDir::new(), free_ports());
    // One segment takes all flows, so that only the second run compresses.
    let storage = dir.storage("segment_bytes: 256MiB");
    let setup =
        Setup::default().config(&format!("{storage}inputs: [{{udp_port: {port}, decode: flow, topic: flows}}]\n"));
    let engine = setup.start();
    let (startup, count) =
        (engine.cpu_time(), send_flows(port, if scale.is_measured { 2_000_000 } else { 1000 }, FLOWS_PER_SECOND));
    engine.wait_until("the flows", |status| sum(status, "/events/processed") == count);
    let write: f64 = ["encode", "log", "sync"].iter().map(|name| thread_ns(&engine, name) / count as f64).sum();
    let rest = (engine.cpu_time() - startup).as_nanos() as f64 / count as f64 - write;
    engine.drain().assert_balanced();
    let engine = setup.start();
    engine.wait_until("compression", |status| status["storage"]["compression_backlog_segments"] == 0);
    let compress = engine.cpu_time().saturating_sub(startup).as_nanos() as f64 / count as f64;
    engine.drain().assert_balanced();
    [rest, write, compress]
}

pub fn flows(case: &str, scale: Scale) -> Vec<Row> {
    let rounds = Vec::from_iter((0..scale.rounds.min(3)).map(|_| round(scale)));
    let row = |(index, metric)| {
        let values = Vec::from_iter(rounds.iter().map(|round| round[index]));
        Row::of_rounds((case, metric, "ns/flow"), &values, "", &[], Better::Less)
    };
    METRICS.into_iter().enumerate().map(row).collect()
}
