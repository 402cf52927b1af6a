//! The cost of a broadcast buffer to the engine, and the latency and speed of a reader in C.
//!
//! `broadcast.c` sends and then reads on one thread, because the spinning engine has the other CPU.

use std::fs;
use std::path::Path;

use eventstream_harness::row::{Better, Row};
use eventstream_support::process::{capture, tool, workspace_root};
use eventstream_support::{Error, Result};
use serde_json::Value;

use crate::RunLength;
use crate::candidate::Candidate;
use crate::case::Case;
use crate::engine::free_udp_port;
use crate::round::{Environment, with_log};

/// The file of the buffer that the case's first candidate configures.
const BUFFER: &str = "/dev/shm/bench.broadcast";

/// Measures a case whose first candidate has a buffer, and whose second has none.
pub fn measure(environment: &Environment<'_>, case: &Case, length: RunLength) -> Result<Vec<Row>> {
    let program = environment.directory.with_file_name("broadcast");
    let mut gcc = tool("gcc");
    capture(
        gcc.args(["-O2", "-Iclients/c", "benches/e2e/broadcast.c", "-o"]).arg(&program).current_dir(workspace_root()),
    )?;
    let run = |mode, index: usize| turn(environment, &program, mode, &case.candidates[index], length.seconds);
    let number = |value: &Value| value.as_f64().unwrap_or(f64::NAN);
    let mut rounds = Vec::new();
    for _ in 0..length.rounds {
        let (reader, engine) = run("single", 0)?;
        let latencies =
            |key: &str| [&reader, &engine["latency_ns"]["send_to_handler"]].map(|of| number(&of[key]) / 1e3);
        let batches = [run("batches", 0)?, run("batches", 1)?];
        let [with, without] = batches.each_ref().map(|(sender, engine)| {
            let workers = engine["workers"].as_array().into_iter().flatten();
            workers.map(|worker| number(&worker["busy_ns"])).sum::<f64>() / number(&sender["events"])
        });
        let read = number(&batches[0].0["read_ns"]) / number(&batches[0].0["events"]);
        rounds.push([latencies("p50"), latencies("p99"), [with, without], [read, with - without]]);
    }
    let rows = [
        ("p50 to the reader", "µs", "handler"),
        ("p99 to the reader", "µs", "handler"),
        ("worker time", "ns/event", case.candidates[1].name),
        ("time to read", "ns/event", "writer"),
    ];
    let row = |(index, (metric, unit, baseline)): (usize, (&str, &str, &str))| {
        let [ours, theirs] = [0, 1].map(|side| Vec::from_iter(rounds.iter().map(|round| round[index][side])));
        Row::of_rounds((case.name, metric, unit), &ours, baseline, &theirs, Better::Less)
    };
    Ok(rows.into_iter().enumerate().map(row).collect())
}

/// Runs the C program against a new engine. Returns the reports of both.
fn turn(
    environment: &Environment<'_>,
    program: &Path,
    mode: &str,
    candidate: &Candidate,
    seconds: f64,
) -> Result<(Value, Value)> {
    let Environment { link, cpus, directory, stop, .. } = environment;
    let engine = environment.engine(candidate, free_udp_port()?);
    let process = engine.start(stop).map_err(|error| with_log(directory, error))?;
    let mut command = link.command(tool("taskset").get_program());
    command.args(["-c", &cpus.generator.to_string()]).arg(program).args([mode, &seconds.to_string()]);
    command.args([&link.peer, &link.engine_mac, &link.peer_ip.to_string(), &link.engine_ip.to_string()]);
    let output =
        capture(command.arg(engine.port.to_string()).args(candidate.config.contains("broadcast").then_some(BUFFER)));
    process.shut_down()?;
    let _ = fs::remove_file(BUFFER);
    let sender: Value = serde_json::from_str(&output?).unwrap_or_default();
    let processed = engine.received()?.events;
    if sender["events"] != processed {
        return Err(Error::failed(format!("{processed} events were processed, but the sender reports {sender}")));
    }
    let report = engine.report()?;
    fs::remove_dir_all(directory).map_err(|error| Error::of_io(&directory.to_string_lossy(), &error))?;
    Ok((sender, report))
}
