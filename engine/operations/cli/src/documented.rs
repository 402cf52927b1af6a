//! Generates the command reference, and tests that the example commands and configurations in the manual are valid.

use std::path::{Path, PathBuf};

use clap::CommandFactory as _;
use eventstream_config::{Config, parse_users};
use eventstream_manual::{FileKind, check_commands, command_page, configurations};

use crate::Cli;

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..")
}

#[test]
fn the_command_reference_is_current() {
    eventstream_settings::keep_current(&root(), &[("docs/reference/commands.md", command_page(Cli::command()))]);
}

#[test]
fn documented_commands_exist() {
    let count = check_commands(&root(), &Cli::command());
    assert!(count > 20, "{count} commands found");
}

#[test]
fn documented_configurations_are_valid() {
    let (examples, mut failures) = (configurations(&root(), FileKind::Engine), Vec::new());
    assert!(examples.len() >= 10, "{} examples found", examples.len());
    for (location, example) in examples.into_iter().chain(configurations(&root(), FileKind::EngineWithBridges)) {
        failures.extend(Config::parse(&example, &location).err().map(|errors| format!("{errors}\n{example}")));
    }
    for (location, example) in configurations(&root(), FileKind::Users) {
        failures.extend(parse_users(&example, &location).err().map(|errors| format!("{errors}\n{example}")));
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}
