//! Tests that the example commands and configurations in the manual are valid.

use std::fs;
use std::path::Path;

use clap::{CommandFactory as _, Parser as _};
use eventstream::config::{Config, parse_users};

use crate::Cli;

/// Returns the page name and text of every code block in the given language.
fn blocks(language: &str) -> Vec<(String, String)> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let pages = fs::read_dir(root.join("docs"))
        .expect("the docs directory is readable")
        .map(|entry| entry.expect("the directory entry is readable").path());
    let pages = pages.filter(|path| path.is_file()).chain([root.join("README.md")]);
    let fence = format!("```{language}\n");
    let mut found = Vec::new();
    for path in pages {
        let text = fs::read_to_string(&path).expect("text");
        let blocks = text.split(&fence).skip(1).map(|rest| rest.split("```").next().unwrap_or(rest).to_owned());
        found.extend(blocks.map(|block| (path.display().to_string(), block)));
    }
    found
}

/// Splits a command line into words, up to a comment, redirection or pipe. Text in single quotes stays in one word.
fn words(line: &str) -> Vec<String> {
    let mut is_quoted = false;
    let words = line.split(move |letter: char| {
        is_quoted ^= letter == '\'';
        letter.is_whitespace() && !is_quoted
    });
    let words = words.filter(|word| !word.is_empty()).take_while(|word| !word.starts_with(['#', '>', '<', '|']));
    words.map(|word| word.replace('\'', "")).collect()
}

#[test]
fn documented_commands_exist() {
    let mut count = 0;
    for (page, block) in blocks("sh") {
        for line in block.lines() {
            let line = line.trim_start_matches("target/release/");
            let Some(arguments) = line.strip_prefix("eventstream ") else { continue };
            let arguments = words(arguments);
            if let Err(error) = Cli::try_parse_from(["eventstream".to_owned()].into_iter().chain(arguments)) {
                panic!("{page}: {line}: {error}");
            }
            count += 1;
        }
    }
    assert!(count > 20, "{count} commands found");
}

#[test]
fn every_command_and_option_is_described() {
    fn check(command: &clap::Command, path: &str) {
        let path = format!("{path} {}", command.get_name());
        assert!(command.get_about().is_some(), "{path} has no description");
        for argument in command.get_arguments() {
            assert!(argument.get_help().is_some(), "{path}: {argument} has no description");
        }
        command.get_subcommands().for_each(|command| check(command, &path));
    }
    check(&Cli::command(), "");
}

#[test]
fn documented_configurations_are_valid() {
    const GATEWAY_PAGES: [&str; 3] = ["columns.md", "parquet.md", "syslog-relay.md"];
    let mut examples = blocks("yaml");
    examples.retain(|(page, _)| !GATEWAY_PAGES.iter().any(|name| page.ends_with(name)));
    assert!(examples.len() >= 3, "{} examples found", examples.len());
    for (page, example) in examples {
        let parsed = match example.starts_with("users:") {
            true => parse_users(&example, &page).map(|_| ()),
            false => Config::parse(&example, &page).map(|_| ()),
        };
        if let Err(errors) = parsed {
            panic!("{errors}\n{example}");
        }
    }
}
