//! Runs tests with cargo-nextest if it is installed, and with `cargo test` otherwise.
//!
//! nextest runs each test in its own process with a timeout, and runs test binaries in parallel. See
//! `.config/nextest.toml`.

use std::process::Command;

use eventstream_support::process::{capture, cargo, shown, target_directory, workspace_root};
use eventstream_support::{Error, PROGRAMS_VARIABLE, Result};

use crate::build::{cargo_for_package, cargo_for_tests};
use crate::libtest::{self, concluded, count};
use crate::outcome::Outcome;

const THREADS_VARIABLE: &str = "NEXTEST_TEST_THREADS";

/// The tests to run.
#[derive(Clone, Copy, Debug, Default)]
pub struct Selection<'a> {
    /// The only package to build. By default, the whole workspace is built.
    pub package: Option<&'a str>,
    /// Cargo's target options, such as `--lib`.
    pub targets: &'a [&'a str],
    pub features: &'a str,
    /// Substrings of the test names to run. If empty, all tests run.
    pub filters: &'a [&'a str],
    /// Substrings of the test names to skip.
    pub skips: &'a [&'a str],
    pub environment: &'a [(&'a str, &'a str)],
}

impl Selection<'_> {
    /// Runs the tests. Any binaries that the tests spawn must already be built.
    pub fn run(&self) -> Result<Outcome> {
        if capture(cargo().args(["nextest", "--version"])).is_err() {
            return self.run_with_cargo();
        }
        let report = workspace_root().join("target/nextest/xtask/junit.xml");
        let _ = std::fs::remove_file(&report);
        let mut command = self.command(&["nextest", "run", "--profile", "xtask"])?;
        if std::env::var_os(THREADS_VARIABLE).is_none() {
            // The integration tests spend half of their time waiting.
            let cpu_count = std::thread::available_parallelism().map_or(1, usize::from);
            command.env(THREADS_VARIABLE, (cpu_count + 1).to_string());
        }
        println!("    {}", shown(&command));
        let status = command.status().map_err(|error| Error::of_io(&shown(&command), &error))?;
        // There is no report if the build fails.
        let outcome = std::fs::read_to_string(&report).map_or(Ok(Outcome::default()), |xml| read_junit(&xml))?;
        concluded(outcome, &command, status)
    }

    /// Runs the tests with `cargo test`, which doctests and custom harnesses need.
    pub fn run_with_cargo(&self) -> Result<Outcome> {
        count(self.command(&["test", "--no-fail-fast"])?.arg("--show-output"))
    }

    fn command(&self, verb: &[&str]) -> Result<Command> {
        let mut command = match self.package {
            Some(package) => cargo_for_package(verb, package),
            None => cargo_for_tests(verb, self.features),
        };
        command.args(self.targets);
        command.arg("--").args(self.filters).args(self.skips.iter().flat_map(|skip| ["--skip", skip]));
        // Without this variable, a test builds the binaries of other packages itself.
        if self.package.is_none() {
            command.env(PROGRAMS_VARIABLE, target_directory()?.join("debug"));
        }
        command.envs(self.environment.iter().copied());
        Ok(command)
    }
}

fn read_junit(xml: &str) -> Result<Outcome> {
    let report = roxmltree::Document::parse(xml)
        .map_err(|error| Error::failed(format!("cannot parse nextest's report: {error}")))?;
    let mut outcome = Outcome::default();
    for case in report.descendants().filter(|node| node.has_tag_name("testcase")) {
        let child = |tag| case.children().find(|node| node.has_tag_name(tag));
        let stdout = child("system-out").and_then(|node| node.text()).unwrap_or_default();
        let skipped: Vec<String> = stdout.lines().filter_map(libtest::skipped).map(Into::into).collect();
        outcome += if child("failure").or(child("error")).is_some() {
            let [binary, test] = ["classname", "name"].map(|name| case.attribute(name).unwrap_or_default());
            Outcome::failure(format!("{binary} {test}"))
        } else {
            Outcome { passed: skipped.is_empty().into(), skipped, ..Outcome::default() }
        };
    }
    Ok(outcome)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn counted(script: &str) -> Outcome {
        count(Command::new("sh").args(["-c", script])).unwrap()
    }

    #[test]
    fn a_crashed_test_binary_is_a_failure() {
        let outcome = counted("echo 'test result: ok. 2 passed; 0 failed'; exit 101");
        assert_eq!((outcome.passed, outcome.failed), (2, 1));
        assert!(outcome.failures[0].contains("101"), "{:?}", outcome.failures);
    }

    #[test]
    fn failures_are_not_counted_twice() {
        let outcome = counted("echo 'test result: FAILED. 1 passed; 3 failed'; exit 101");
        assert_eq!((outcome.passed, outcome.failed), (1, 3));
    }

    #[test]
    fn a_run_without_tests_is_an_error() {
        assert!(count(Command::new("echo").arg("test result: ok. 0 passed; 0 failed")).is_err());
    }

    #[test]
    fn junit_reports_have_passes_failures_and_skips() {
        let xml = r#"<testsuites><testsuite name="b">
            <testcase name="passes" classname="b"><system-out>test passes ... ok</system-out></testcase>
            <testcase name="skips" classname="b"><system-out>running 1 test
SKIPPED: skips: no root</system-out></testcase>
            <testcase name="fails" classname="b"><failure type="test failure"/></testcase>
            <testcase name="hangs" classname="b"><error type="test timeout"/></testcase>
        </testsuite></testsuites>"#;
        let (failures, skipped) = (vec!["b fails".into(), "b hangs".into()], vec!["skips: no root".into()]);
        assert_eq!(read_junit(xml).unwrap(), Outcome { passed: 1, failed: 2, failures, skipped });
    }
}
