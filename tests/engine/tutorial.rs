//! Runs the commands of the README and of the tutorial, and compares their output with the pages.

use std::fs;
use std::os::unix::fs::symlink;

use eventstream_manual::{Block, blocks};
use eventstream_support::process::{capture, find_program, tool, workspace_root, write_script};
use eventstream_tests::ports::free_ports;
use eventstream_tests::{binaries, skipped};

use crate::client_libraries::python;

/// A line that the script prints after each of the page's blocks.
const SEPARATOR: &str = "END-OF-BLOCK";

/// A block of commands, and the output that the page shows for it.
struct Step {
    commands: Block,
    shown: String,
}

/// Returns the `sh` blocks of a page, each with the `text` block that follows it. CI itself runs `cargo xtask`, so
/// those blocks are left out.
fn steps(page: &str) -> Vec<Step> {
    let mut blocks = blocks(&workspace_root().join(page)).into_iter().peekable();
    let mut steps = Vec::new();
    while let Some(commands) = blocks.find(|block| block.language == "sh") {
        let shown = blocks.next_if(|block| block.language == "text").map(|block| block.text).unwrap_or_default();
        if !commands.text.lines().all(|line| line.starts_with("cargo xtask ")) {
            steps.push(Step { commands, shown });
        }
    }
    steps
}

/// Returns the steps of the tutorial's two parts, the fleet and the collector. Both begin with the page's first step.
fn tutorial_parts() -> [Vec<Step>; 2] {
    let [mut fleet, mut collector] = ["docs/getting-started.md"; 2].map(steps);
    let second_part = fleet.iter().position(|step| step.commands.text.contains("decode: syslog")).unwrap();
    fleet.truncate(second_part);
    collector.drain(1..second_part);
    [fleet, collector]
}

/// Returns whether `line` matches `pattern`, in which `…` stands for any text.
fn is_like(line: &str, pattern: &str) -> bool {
    pattern.split('…').try_fold(line, |rest, part| rest.split_once(part).map(|(_, rest)| rest)).is_some()
}

/// Runs the steps as one script on free ports, checks the output that they show, and returns each one's output.
/// `edits` are further replacements in the script.
fn run_and_compare(steps: &[Step], edits: &[(&str, &str)]) -> Vec<String> {
    let directory = tempfile::tempdir().unwrap();
    let clone = directory.path();
    let [input, udp, tcp, admin, cluster] = free_ports();

    // Stands in for the clone's build, and directs commands that name no engine to this test's.
    let engine = binaries::engine().display();
    let wrapper = format!(
        "case \"$*\" in\n*--address*|*--config*) ;;\n\
         tail*|search*|send*) set -- \"$@\" --address 127.0.0.1:{tcp};;\n\
         status*|dlq*|subscriptions*) set -- \"$@\" --config engine.yaml;;\nesac\nexec '{engine}' \"$@\""
    );
    fs::create_dir_all(clone.join("target/quick")).unwrap();
    write_script(&clone.join("target/quick/eventstream"), &wrapper);
    symlink(workspace_root().join("clients"), clone.join("clients")).unwrap();

    let mut script = String::from_iter(steps.iter().map(|step| format!("{}echo {SEPARATOR}\n", step.commands.text)));
    for (from, to) in edits {
        assert!(script.contains(from), "the page no longer contains {from:?}");
        script = script.replace(from, to);
    }
    // No pattern can match a port that an earlier replacement has inserted.
    for (from, to) in [
        ("5514", input.to_string()),
        (":7400", format!(":{cluster}")),
        (":8081", format!(":{tcp}")),
        ("/8082", format!("/{udp}")),
        ("\nlisten:\n", format!("\nlisten:\n  udp_port: {udp}\n  tcp_port: {tcp}\n")),
        ("\nadmin:\n", format!("\nadmin:\n  port: {admin}\n")),
        ("engine.yaml <<END\n", format!("engine.yaml <<END\nadmin: {{port: {admin}}}\ncontrol: {{socket: $PWD/c}}\n")),
        ("do sleep 1;", "do sleep 0.1;".to_owned()),
    ] {
        script = script.replace(from, &to);
    }
    let prologue = "set -e\ntrap 'kill $(jobs -p) 2> /dev/null || true' EXIT\n";
    fs::write(clone.join("tutorial.sh"), [prologue, script.as_str()].concat()).unwrap();
    // `timeout` signals its whole process group, which includes the engines.
    let mut bash = tool("timeout");
    bash.args(["120", "bash", "tutorial.sh"]).current_dir(clone).env("TMPDIR", clone);
    let output = capture(bash.env("PYTHONDONTWRITEBYTECODE", "1")).unwrap();

    let outputs: Vec<String> = output.split(SEPARATOR).map(str::to_owned).collect();
    let mut compared_count = 0;
    for (step, printed) in steps.iter().zip(&outputs) {
        let mut printed = printed.lines();
        for pattern in step.shown.lines() {
            let location = &step.commands.location;
            assert!(printed.any(|line| is_like(line, pattern)), "{location}: no line is like {pattern}\n{output}");
            compared_count += 1;
        }
    }
    assert!(compared_count >= 3, "the page shows only {compared_count} lines of output");
    outputs
}

#[test]
fn the_readme_works_as_written() {
    run_and_compare(&steps("README.md"), &[]);
}

#[test]
fn the_fleet_in_the_tutorial_works_as_written() {
    if python("the_fleet_in_the_tutorial_works_as_written").is_none() {
        return;
    }
    let [fleet, _] = tutorial_parts();
    // Unlike a reader, the script can list the dead letters before the engine has stored the rejected event.
    let list_when_stored = "until eventstream dlq list | grep cooling; do sleep 1; done\n";
    run_and_compare(&fleet, &[("eventstream dlq list\n", list_when_stored)]);
}

#[test]
fn the_collector_in_the_tutorial_works_as_written() {
    if find_program("logger").is_none() {
        return skipped("the_collector_in_the_tutorial_works_as_written", "logger is not installed");
    }
    let [_, steps] = tutorial_parts();
    let outputs = run_and_compare(&steps, &[("every: 10s", "every: 1s")]);
    let output_of = |command| &outputs[steps.iter().position(|step| step.commands.text.contains(command)).unwrap()];
    assert!(output_of("eventstream status").replace(' ', "").contains(r#""filtered":1"#), "{outputs:?}");
    let exported = output_of("eventstream log export");
    assert!(exported.contains("disk 3 has failed") && !exported.contains("probing disk 3"), "{exported}");
}
