//! Builds targets with clippy as the compiler, and fails on any warning.
//!
//! The warnings are counted instead of denied, so that the tests can still run.

use std::collections::BTreeSet;
use std::io::BufRead;
use std::process::Command;

use eventstream_support::Result;
use eventstream_support::process::{Process, shown};
use serde_json::Value;

use crate::outcome::Outcome;

pub fn build(mut command: Command, targets: &[&str]) -> Result<Outcome> {
    command.args(targets).args(["--message-format", "json"]);
    println!("    {}", shown(&command));
    let (mut cargo, messages) = Process::spawn_piped(&mut command)?;
    let (count, status) = (print_diagnostics(messages), cargo.wait());
    Ok(match count {
        _ if !status.success() => Outcome::failure(format!("the build failed: {status}")),
        0 => Outcome::pass(),
        count => Outcome::failure(format!("{count} warning(s)")),
    })
}

/// Prints the compiler diagnostics found in cargo's JSON output, and returns their count.
fn print_diagnostics(messages: impl BufRead) -> usize {
    // A file that is part of several targets repeats its diagnostics.
    let mut printed = BTreeSet::new();
    for line in messages.lines().map_while(std::result::Result::ok) {
        let message: Value = serde_json::from_str(&line).unwrap_or_default();
        if let Some(text) = message["message"]["rendered"].as_str()
            && printed.insert(text.to_owned())
        {
            eprint!("{text}");
        }
    }
    printed.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_diagnostic_counts_once() {
        let warning = r#"{"reason": "compiler-message", "message": {"level": "warning", "rendered": "w\n"}}"#;
        let artifact = r#"{"reason": "compiler-artifact"}"#;
        assert_eq!(print_diagnostics([artifact, warning, warning].join("\n").as_bytes()), 1);
        assert_eq!(print_diagnostics(artifact.as_bytes()), 0);
    }
}
