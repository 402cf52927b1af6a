//! Records that were reported as durable survive a kill and a power cut at any time.

use std::io::{BufRead as _, Write as _};
use std::process::Stdio;

use eventstream_storage::disk::power_cut;
use eventstream_support::process::Process;
use fastrand::Rng;
use tempfile::TempDir;

use super::{line, run};

const RECORDS: u64 = 3000;

/// Imports a random number of records, kills the process and simulates a power cut. Returns the number of records
/// reported as durable and the number found afterwards.
fn after_cut(seed: u64, faults: &str) -> (u64, u64) {
    let scratch = TempDir::new().unwrap();
    let (data, journal) = (scratch.path().join("data"), scratch.path().join("journal"));
    let mut command = super::command("log import --sync-each", &data);
    command.env("EVENTSTREAM_DISK_FAULT", format!("journal={}{faults}", journal.display()));
    let (mut child, mut output) = Process::spawn_piped(command.stdin(Stdio::piped())).expect("runs");
    let mut input = child.take_stdin();
    let writer = std::thread::spawn(move || {
        // The loop stops when the reader closes the pipe.
        let _ = (0..RECORDS).try_for_each(|number| writeln!(input, "{}", line(number, "t")));
    });
    let wanted = Rng::with_seed(seed).usize(..120);
    let mut durable = 0;
    for _ in 0..=wanted {
        let mut text = String::new();
        output.read_line(&mut text).expect("a line");
        assert_eq!(text, format!("durable {durable}\n"));
        durable += 1;
    }
    child.kill();
    writer.join().expect("ended");
    // Count the records that became durable before the kill took effect.
    durable +=
        output.lines().filter(|line| line.as_ref().is_ok_and(|line| line.starts_with("durable "))).count() as u64;
    power_cut(&journal, &data.join("log/default"), seed).expect("cuts");
    let exported = run("log export", &data);
    assert_eq!((exported.code, exported.err.as_str()), (0, ""));
    for (number, text) in (0..).zip(exported.out.lines()) {
        let found: serde_json::Value = serde_json::from_str(text).expect("JSON");
        let expected: serde_json::Value = serde_json::from_str(&line(number, "t")).expect("JSON");
        assert_eq!((&found["offset"], &found["payload"]), (&number.into(), &expected["payload"]));
    }
    // The log accepts further imports.
    let more = super::feed("log import", &data, line(7, "more").as_bytes());
    assert_eq!(more.code, 0, "{}", more.err);
    assert_eq!(run("log verify", &data).code, 0);
    (durable, exported.out.lines().count() as u64)
}

#[test]
fn durable_records_survive_a_kill_and_a_power_cut() {
    for seed in 0..12 {
        let (durable, found) = after_cut(seed, "");
        assert!(found >= durable, "seed {seed}: {found} of {durable}");
    }
}
