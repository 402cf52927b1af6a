//! Finds the configuration examples, and completes those that show only part of a bridge.

use std::path::Path;

use crate::pages::{Block, all_blocks};

const ENGINE: &str = "engine: {address: '127.0.0.1:8081'}\n";
const BRIDGE: &str = "bridges:\n  - name: example\n    filter: '#'\n";
const TARGET: &str = "    target: {http: {url: 'http://127.0.0.1:1'}}\n";
const TARGETS: [&str; 10] =
    ["clickhouse", "file", "graphite", "http", "influxdb", "kafka", "nats", "parquet", "postgres", "syslog"];

/// The kind of file that an example belongs in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileKind {
    Engine,
    EngineWithBridges,
    Users,
    Bridge,
    Serve,
}

/// Returns the location and text of each example of one kind. Examples are `yaml` blocks, and `.yaml` files that shell
/// blocks write with `cat`.
pub fn configurations(root: &Path, kind: FileKind) -> Vec<(String, String)> {
    let mut found = Vec::new();
    for Block { location, language, text } in all_blocks(root) {
        let examples = match language.as_str() {
            "yaml" => vec![text],
            "sh" => written_files(&text),
            _ => Vec::new(),
        };
        let files = examples.iter().map(|example| complete(example)).filter(|file| file.0 == kind);
        found.extend(files.map(|(_, text)| (location.clone(), text)));
    }
    found
}

fn written_files(script: &str) -> Vec<String> {
    let (mut files, mut lines) = (Vec::new(), script.lines());
    while let Some(line) = lines.next() {
        if let Some((_, end)) = line.split_once(".yaml <<").filter(|_| line.starts_with("cat > ")) {
            let body: Vec<&str> = lines.by_ref().take_while(|line| *line != end.trim_matches([' ', '\''])).collect();
            files.push(body.join("\n").replace("$PWD", "/tmp") + "\n");
        }
    }
    files
}

/// Classifies an example by its top-level keys. Anything unknown goes to the engine's parser, so none is left unchecked.
fn complete(example: &str) -> (FileKind, String) {
    let has = |key: &str| example.lines().any(|line| line.split_once(':').is_some_and(|(first, _)| first == key));
    let indented = |indent: &str| example.lines().flat_map(|line| [indent, line, "\n"]).collect::<String>();
    let engine = if has("engine") { "" } else { ENGINE };
    if has("users") {
        (FileKind::Users, example.to_owned())
    } else if has("bridges") && has("storage") || has("gateway") && has("inputs") {
        (FileKind::EngineWithBridges, example.to_owned())
    } else if has("bridges") {
        (FileKind::Bridge, [engine, example].concat())
    } else if has("engine") || has("origins") {
        (FileKind::Serve, [engine, example].concat())
    } else if has("target") || has("shape") {
        let target = if has("target") { "" } else { TARGET };
        (FileKind::Bridge, format!("{ENGINE}{BRIDGE}{target}{}", indented("    ")))
    } else if TARGETS.into_iter().any(has) {
        (FileKind::Bridge, format!("{ENGINE}{BRIDGE}    target:\n{}", indented("      ")))
    } else {
        (FileKind::Engine, example.to_owned())
    }
}
