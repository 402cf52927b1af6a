//! The engine reads everything that earlier releases have stored, and their consumers resume where they were.
//!
//! Each archive was written by the release that it is named after, with `write.py`. Its directories have the data, and
//! an `expected.json` with what was sent. Never write an archive again: add one for each new format.

mod expected;
mod running;

use std::fs;
use std::path::Path;
use std::process::Command;

use eventstream_support::process::{capture, tool, workspace_root};
use eventstream_tests::binaries;
use serde_json::Value;
use tempfile::TempDir;

use self::expected::{Expected, assert_events, json_lines};

/// Declares a test for each archive. The comments have the formats that it adds, and the parts given to `write.py`.
macro_rules! archives {
    ($($test:ident => $commit:literal $directories:expr,)*) => {
        $(#[test]
        fn $test() {
            read_archive($commit, &$directories);
        })*
    };
}

archives! {
    // Segment format 2, dead letters and positions: `node`.
    segment_format_2_opens => "a733ca8f" ["crashed", "stopped"],
    // Replicated format 3: `cluster`.
    replicated_format_3_opens => "5ce5b310" ["crashed", "stopped", "cluster"],
    // Compressed format 3, index format 2, templates and backups: `cluster decoders`.
    segment_format_3_opens => "14370c36" ["crashed", "stopped", "cluster"],
    // Segment format 4, checkpoints, state files and the gateway's journal: `cluster decoders state journal`.
    segment_format_4_opens => "a8178b92" ["crashed", "stopped", "cluster", "journal"],
    // Segment format 5 and the catalog: `decoders state catalog`.
    segment_format_5_opens => "8d0c0b7b" ["crashed", "stopped", "catalog"],
    // The current word filters, and the roster: `decoders state roster`.
    word_filters_and_the_roster_open => "20492adb" ["crashed", "stopped", "roster"],
    // The boundaries of bridges' edits: `decoders state roster boundaries`.
    bridge_boundaries_open => "ea5f1130" ["crashed", "stopped", "roster", "boundaries"],
    // Segment format 6, and the catalog that goes with it: all parts.
    segment_format_6_opens => "a061a6d0"
        ["crashed", "stopped", "cluster", "catalog", "journal", "roster", "boundaries"],
}

fn read_archive(commit: &str, directories: &[&str]) {
    let root = TempDir::new().unwrap();
    let archive = workspace_root().join(format!("tests/engine/stored/{commit}.tar.xz"));
    capture(tool("tar").args(["--extract", "--no-same-owner", "--file"]).arg(archive).current_dir(&root)).unwrap();
    assert_eq!(fs::read_dir(&root).unwrap().count(), directories.len(), "the test reads the whole archive");
    for name in directories {
        println!("reading {name}");
        let directory = root.path().join(name);
        let nodes = match *name {
            "cluster" => ["1", "2", "3"].map(|node| Expected::of(&directory.join(node))).into(),
            _ => vec![Expected::of(&directory)],
        };
        nodes.iter().for_each(read_offline);
        running::resume(&nodes);
        // The engine has now recovered the directory, and appended to it.
        for node in &nodes {
            offline(&node.data(), &["log", "verify"]);
        }
    }
}

/// Runs a command on a data directory. Fails if the command finds corruption, or if its result is incomplete.
fn offline(data: &Path, arguments: &[&str]) -> String {
    let mut command = Command::new(binaries::engine());
    capture(command.args(arguments).arg("--directory").arg(data)).unwrap_or_else(|error| panic!("{error}"))
}

/// Reads a directory as the release has left it.
fn read_offline(expected: &Expected) {
    let run = |arguments: &[&str]| json_lines(&offline(&expected.data(), arguments));
    offline(&expected.data(), &["log", "verify"]);
    for (stream, events) in &expected.streams {
        let export = ["log", "export", "--text", "--stream", stream];
        assert_events(&run(&export), events, stream);
        // A start in the middle uses the index.
        let middle = events.len() * 5 / 8;
        assert_events(&run(&[&export[..], &["--from", &middle.to_string()]].concat()), &events[middle..], stream);
    }
    assert_searches(expected, run);
    assert_events(&run(&["dlq", "list", "--text"]), &expected.letters, "dead letters");
}

fn assert_searches(expected: &Expected, run: impl Fn(&[&str]) -> Vec<Value>) {
    for search in &expected.searches {
        let arguments = Vec::from_iter(["search", "--json"].into_iter().chain(search.arguments.iter().map(|it| &**it)));
        let events = &expected.streams[&search.stream];
        let wanted = Vec::from_iter(search.offsets.iter().map(|&offset| events[offset].clone()));
        assert_events(&run(&arguments), &wanted, &arguments.join(" "));
    }
}
