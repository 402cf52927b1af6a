//! Measures ingest and replay with and without compression, the startup after a kill, and searches.

use std::io::{self, BufReader, BufWriter, Read as _, Write as _};
use std::process::Command;

use eventstream_core::frame::Priority;
use eventstream_harness::row::{Better, Row};
use eventstream_harness::timed;
use eventstream_tests::binaries;
use eventstream_tests::client::{connect, event};
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::{Engine, Setup, sum};

use crate::Scale;
use crate::data::{DAY_NS, History, frames};

/// Measures two candidates in turns, and returns the results of each.
fn in_turns(scale: Scale, mut measure: impl FnMut(usize) -> f64) -> [Vec<f64>; 2] {
    let rounds: Vec<[f64; 2]> = (0..scale.rounds).map(|_| [0, 1].map(&mut measure)).collect();
    [0, 1].map(|candidate| rounds.iter().map(|round| round[candidate]).collect())
}

/// Publishes `frames` several times, and waits until the engine has logged `events` events.
fn publish(engine: &Engine, frames: &[u8], laps: usize, events: usize) {
    let mut publisher = connect(engine.tcp_port());
    (0..laps).for_each(|_| publisher.write_all(frames).unwrap());
    engine.wait_until("all events", |status| sum(status, "/events/processed") == events as u64);
}

/// The `storage` keys of the two candidates: the defaults, and no compression.
const COMPRESSION: [&str; 2] = ["", "compression: none"];

pub fn ingest(case: &str, scale: Scale) -> Vec<Row> {
    const LAPS: usize = 30;
    let (frames, events) = (frames(scale.events), LAPS * scale.events);
    let [ours, theirs] = in_turns(scale, |candidate| {
        let dir = DataDir::new();
        let storage = dir.storage(COMPRESSION[candidate]);
        let engine = Setup::default().config(&storage).start();
        let took = timed(|| publish(&engine, &frames, LAPS, events));
        engine.drain().assert_balanced();
        events as f64 / took.as_secs_f64() / 1e6
    });
    vec![Row::of_rounds((case, "throughput", "M events/s"), &ours, "uncompressed", &theirs, Better::More)]
}

pub fn replay(case: &str, scale: Scale) -> Vec<Row> {
    let events = 5 * scale.events;
    let histories = [true, false].map(|is_compressed| History::new(events, is_compressed, io::sink()));
    let start = |index: usize| Setup::default().config(&histories[index].dir.storage(COMPRESSION[index])).start();
    let engines = [0, 1].map(start);
    let [ours, theirs] = in_turns(scale, |candidate| {
        let mut stream = connect(engines[candidate].tcp_port());
        let request = br#"{"sub": 1, "filter": "syslog", "start": "earliest"}"#;
        stream.write_all(&event(Priority::Medium, "$esc/subscribe", request)).unwrap();
        let (mut frames, mut length, mut frame) = (BufReader::with_capacity(1 << 18, stream), [0; 4], Vec::new());
        let took = timed(|| {
            // The first frame is the response.
            for _ in 0..=events {
                frames.read_exact(&mut length).unwrap();
                frame.resize(u32::from_be_bytes(length) as usize, 0);
                frames.read_exact(&mut frame).unwrap();
            }
        });
        events as f64 / took.as_secs_f64() / 1e6
    });
    engines.into_iter().for_each(|engine| engine.drain().assert_balanced());
    vec![Row::of_rounds((case, "throughput", "M events/s"), &ours, "uncompressed", &theirs, Better::More)]
}

pub fn startup(case: &str, scale: Scale) -> Vec<Row> {
    let histories = [30, 3].map(|units| History::new(units * scale.events, true, io::sink()));
    let recent = frames(scale.events);
    let [ours, theirs] = in_turns(scale, |candidate| {
        let setup = Setup::default().config(&histories[candidate].dir.storage(""));
        let engine = setup.start();
        engine.wait_until("compression", |status| status["storage"]["compression_backlog_segments"] == 0);
        publish(&engine, &recent, 1, scale.events);
        engine.kill();
        let mut restarted = None;
        let took = timed(|| restarted = Some(setup.start()));
        restarted.into_iter().for_each(|engine| engine.drain().assert_balanced());
        took.as_secs_f64() * 1e3
    });
    vec![Row::of_rounds((case, "time to READY", "ms"), &ours, "a tenth of the log", &theirs, Better::Less)]
}

/// Runs a shell command. Returns the number of lines that it printed, and its CPU time in milliseconds.
pub fn run(command: &str) -> (usize, f64) {
    let script = format!("TIMEFORMAT='%3U %3S'; time {{ {command} 2>/dev/null; }}");
    let output = Command::new("bash").args(["-c", &script]).env("LC_ALL", "C").output().unwrap();
    let times = String::from_utf8_lossy(&output.stderr);
    let seconds: f64 = times.split_whitespace().map(|time| time.parse::<f64>().expect(&times)).sum();
    (output.stdout.iter().filter(|byte| **byte == b'\n').count(), seconds * 1e3)
}

pub fn search(case: &str, scale: Scale) -> Vec<Row> {
    /// A text that a few messages contain.
    const TEXT: &str = "port 4222";
    let scratch = tempfile::tempdir().unwrap();
    let lines = scratch.path().join("lines.zst");
    let encoder = zstd::Encoder::new(std::fs::File::create(&lines).unwrap(), 3).unwrap().auto_finish();
    let history = History::new(20 * scale.events, true, BufWriter::new(encoder));
    let (engine, directory) = (binaries::engine().display(), history.dir.path());
    let everything = format!("{engine} search '#' --directory {} --text '{TEXT}' --json", directory.display());
    let noon_ns = history.start_ns + DAY_NS / 2;
    let minute = format!("{everything} --since @{noon_ns} --until @{}", noon_ns + 60_000_000_000);
    let grep = format!("zstd -dc {} | grep -F '{TEXT}'", lines.display());

    let (matches, has_zstd) = (run(&everything).0, Command::new("zstd").arg("--version").output().is_ok());
    assert!(matches > 0 && (!has_zstd || matches == run(&grep).0), "{everything} printed {matches} lines");
    let [ours, theirs] = in_turns(scale, |candidate| match candidate {
        0 => run(&everything).1,
        _ if has_zstd => run(&grep).1,
        _ => 0.0,
    });
    let theirs = if has_zstd { theirs } else { Vec::new() };
    let of_minute: Vec<f64> = (0..scale.rounds).map(|_| run(&minute).1).collect();
    vec![
        Row::of_rounds((case, "CPU, whole day", "ms"), &ours, "zstd and grep", &theirs, Better::Less),
        Row::of_rounds((case, "CPU, one minute", "ms"), &of_minute, "the whole day", &ours, Better::Less),
    ]
}
