//! Runs the commands of the README's collector and of the tutorial, and compares their output with the pages.

use std::fs;

use eventstream_manual::{Block, blocks};
use eventstream_support::process::{capture, find_program, tool, workspace_root, write_script};
use eventstream_tests::ports::free_ports;
use eventstream_tests::{binaries, skipped};

/// A line that the script prints after each of the page's blocks.
const SEPARATOR: &str = "END-OF-BLOCK";

/// Returns whether `line` matches `pattern`, in which `…` stands for any text.
fn is_like(line: &str, pattern: &str) -> bool {
    pattern.split('…').try_fold(line, |rest, part| rest.split_once(part).map(|(_, rest)| rest)).is_some()
}

/// Runs the `sh` blocks as one script on free ports, and returns each block's output. Each `text` block must match the
/// output of the block before it. `edits` are further replacements in the script.
fn run_and_compare(blocks: &[Block], edits: &[(&str, &str)]) -> Vec<String> {
    let directory = tempfile::tempdir().unwrap();
    let ([input, udp, tcp, admin], home) = (free_ports::<4>(), directory.path().display());

    // Directs the client commands to this test's engine.
    let engine = binaries::engine().display();
    let wrapper = format!(
        "case $1 in\ntail|search|send) set -- \"$@\" --address 127.0.0.1:{tcp};;\n\
         status) set -- \"$@\" --config engine.yaml;;\nesac\nexec '{engine}' \"$@\""
    );
    write_script(&directory.path().join("eventstream"), &wrapper);

    let mut script = String::new();
    for block in blocks {
        script += &format!("{}echo {SEPARATOR}\n", if block.language == "sh" { block.text.as_str() } else { "" });
    }
    let listen = format!(
        "\nadmin: {{port: {admin}}}\ncontrol: {{socket: {home}/control.sock}}\n\
         listen:\n  udp_port: {udp}\n  tcp_port: {tcp}\n"
    );
    let input = input.to_string();
    let ports = [("5514", input.as_str()), ("\nlisten:\n", listen.as_str())];
    for &(from, to) in ports.iter().chain(edits) {
        assert!(script.contains(from), "the page no longer contains {from:?}");
        script = script.replace(from, to);
    }
    let prologue = "set -e\nPATH=\"$PWD:$PATH\"\ntrap 'kill $(jobs -p) 2> /dev/null || true' EXIT\n";
    fs::write(directory.path().join("tutorial.sh"), [prologue, script.as_str()].concat()).unwrap();
    // `timeout` signals its whole process group, which includes the engine.
    let output = capture(tool("timeout").args(["60", "bash", "tutorial.sh"]).current_dir(directory.path())).unwrap();

    let outputs: Vec<String> = output.split(SEPARATOR).map(str::to_owned).collect();
    let mut compared_count = 0;
    for (index, block) in blocks.iter().enumerate().filter(|(_, block)| block.language == "text") {
        let mut printed = outputs[index - 1].lines();
        for pattern in block.text.lines() {
            assert!(
                printed.any(|line| is_like(line, pattern)),
                "{}: no line is like {pattern}\n{output}",
                block.location
            );
            compared_count += 1;
        }
    }
    assert!(compared_count >= 3, "the page shows only {compared_count} lines of output");
    outputs
}

#[test]
fn the_collector_in_the_readme_works_as_written() {
    let blocks = blocks(&workspace_root().join("README.md"));
    let start = blocks.iter().position(|block| block.text.contains("eventstream run")).unwrap();
    // The commands, and their output.
    run_and_compare(&blocks[start..start + 2], &[("mktemp -d", "pwd")]);
}

#[test]
fn the_tutorial_works_as_written() {
    if find_program("logger").is_none() {
        return skipped("the_tutorial_works_as_written", "logger is not installed");
    }
    let blocks = blocks(&workspace_root().join("docs/getting-started.md"));
    let outputs = run_and_compare(&blocks, &[("every: 10s", "every: 1s")]);
    let output_of = |command: &str| &outputs[blocks.iter().position(|block| block.text.contains(command)).unwrap()];
    assert!(output_of("eventstream status").replace(' ', "").contains(r#""filtered":1"#), "{outputs:?}");
    let exported = output_of("eventstream log export");
    assert!(exported.contains("disk 3 has failed") && !exported.contains("probing disk 3"), "{exported}");
}
