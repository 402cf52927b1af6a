//! Parses the output of Rust's test harness.
//!
//! A test that cannot run on this machine passes and prints `SKIPPED: name: reason`. It is counted as skipped.

use std::io::{BufRead, BufReader, Read};
use std::process::{Command, ExitStatus};

use eventstream_support::process::{Process, shown};
use eventstream_support::{Error, Result, SKIPPED};

use crate::outcome::Outcome;

/// Runs `cargo test` or a test binary, and counts its tests.
pub fn count(command: &mut Command) -> Result<Outcome> {
    println!("    {}", shown(command));
    let (mut tests, output) = Process::spawn_piped(command)?;
    concluded(read(output), command, tests.wait())
}

/// Records a failure if the command failed without a failing test, for example on a build error. Returns an error if no
/// test ran.
pub fn concluded(mut outcome: Outcome, command: &Command, status: ExitStatus) -> Result<Outcome> {
    if !status.success() && outcome.failed == 0 {
        outcome += Outcome::failure(format!("`{}`: {status}", shown(command)));
    }
    if outcome == Outcome::default() { Err(Error::failed("no test matches the filter")) } else { Ok(outcome) }
}

/// Reads a test run's stdout until EOF. Prints each binary's result and the output of failed tests.
pub fn read(output: impl Read) -> Outcome {
    let mut run = TestRun::default();
    let mut reader = BufReader::new(output);
    let mut bytes = Vec::new();
    while reader.read_until(b'\n', &mut bytes).is_ok_and(|count| count > 0) {
        let line = String::from_utf8_lossy(&bytes);
        for shown in run.read(line.trim_end_matches(['\n', '\r'])) {
            println!("    {shown}");
        }
        bytes.clear();
    }
    run.finish()
}

/// The current section of a test binary's output. The harness prints a heading, the captured output, the same heading
/// again, and then the test names. Everything between the two headings is test output, even if it resembles harness
/// output.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Part {
    #[default]
    Tests,
    PassedOutput,
    Passed,
    FailedOutput,
    Failed,
}

/// Parser state for the output of one or more test binaries.
#[derive(Debug, Default)]
struct TestRun {
    outcome: Outcome,
    /// Number of passed tests as reported by the harness, which includes skipped tests.
    passed: u64,
    part: Part,
    /// Number of tests announced by the current binary. `None` once it has printed its result.
    announced: Option<u64>,
    /// Output lines of the current binary's failed tests.
    output: Vec<String>,
}

impl TestRun {
    /// Parses one line and returns the lines to display.
    fn read(&mut self, line: &str) -> Vec<String> {
        if let Some(reason) = skipped(line.trim()) {
            // Deduplicate, because the output of a failed test appears twice.
            if !self.outcome.skipped.iter().any(|known| known == reason) {
                self.outcome.skipped.push(reason.to_owned());
            }
        }
        match (self.part, line) {
            (Part::Tests | Part::Passed, "successes:") => self.part = Part::PassedOutput,
            (Part::PassedOutput, "successes:") => self.part = Part::Passed,
            (Part::Tests | Part::Passed, "failures:") => self.part = Part::FailedOutput,
            (Part::FailedOutput, "failures:") => self.part = Part::Failed,
            (Part::FailedOutput, _) => self.output.push(line.to_owned()),
            (Part::Failed, _) if line.starts_with("    ") => self.outcome.failures.push(line.trim().to_owned()),
            (Part::PassedOutput, _) => {}
            (Part::Tests | Part::Passed | Part::Failed, _) => return self.between(line),
        }
        Vec::new()
    }

    /// Handles a line printed by the harness itself.
    fn between(&mut self, line: &str) -> Vec<String> {
        let mut shown = Vec::new();
        if let Some(counts) = line.strip_prefix("test result: ") {
            let (passed, failed) = (counted(counts, "passed"), counted(counts, "failed"));
            self.passed += passed;
            self.outcome.failed += failed;
            if passed + failed > 0 {
                shown.push(counts.split("; 0 measured").next().unwrap_or(counts).to_owned());
            }
            // Prefix the lines, so that a parser of our output does not mistake them for harness output.
            shown.extend(std::mem::take(&mut self.output).iter().map(|line| format!("| {line}")));
            (self.part, self.announced) = (Part::Tests, None);
        } else if let Some(count) = announced(line) {
            self.check_unfinished();
            self.announced = Some(count);
        } else if let Some(ignored) = ignored(line) {
            self.outcome.skipped.push(ignored);
            // Compensate for `finish`, which subtracts all skipped tests from the passed count.
            self.passed += 1;
        } else if line.starts_with("test ") && line.ends_with("FAILED") {
            shown.push(format!("| {line}"));
        }
        shown
    }

    /// Records a failure if the current binary crashed or was killed before printing its result.
    fn check_unfinished(&mut self) {
        if let Some(count) = self.announced.take() {
            self.outcome += Outcome::failure(format!("a test binary exited before finishing its {count} tests"));
        }
    }

    fn finish(mut self) -> Outcome {
        self.check_unfinished();
        self.outcome.passed = self.passed.saturating_sub(self.outcome.skipped.len() as u64);
        self.outcome
    }
}

/// Parses the count from a line such as `running 5 tests`.
fn announced(line: &str) -> Option<u64> {
    let count = line.strip_prefix("running ")?;
    count.strip_suffix(" tests").or_else(|| count.strip_suffix(" test"))?.parse().ok()
}

/// Parses a `SKIPPED` notice, either on its own line or after the harness's `test NAME ... ` prefix.
pub fn skipped(line: &str) -> Option<&str> {
    let output = match line.strip_prefix("test ") {
        Some(rest) => rest.split_once(" ... ")?.1,
        None => line,
    };
    output.strip_prefix(SKIPPED)
}

/// Parses the number before `word` in `ok. 5 passed; 0 failed; ...`.
fn counted(text: &str, word: &str) -> u64 {
    let part = text.split(['.', ';']).map(str::trim).find(|part| part.ends_with(word));
    part.and_then(|part| part.split_whitespace().next()?.parse().ok()).unwrap_or(0)
}

/// Parses a line of the form `test name ... ignored, reason`.
fn ignored(line: &str) -> Option<String> {
    let (name, rest) = line.strip_prefix("test ")?.split_once(" ... ignored")?;
    let reason = rest.strip_prefix(", ").unwrap_or("marked as ignored");
    // Ignored doc examples are not meant to run, so they do not count as skipped tests.
    (!name.contains(" - ")).then(|| format!("{name}: {reason}"))
}

#[cfg(test)]
mod tests;
