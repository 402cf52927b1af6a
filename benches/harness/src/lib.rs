//! Shared by all benchmarks: the options from `cargo xtask bench`, and the results as a table, JSON and a page of the manual.
#![forbid(unsafe_code)]

mod results;
pub mod row;
mod setting;
mod table;

use std::path::PathBuf;
use std::process::ExitCode;
use std::{env, fs};

use eventstream_support::{Error, Result};

use row::Row;
use setting::Setting;

/// `cargo xtask bench` passes its options in the environment, because criterion owns the command line of `micro`.
const JSON: &str = "EVENTSTREAM_BENCH_RESULTS";
const QUICK: &str = "EVENTSTREAM_BENCH_QUICK";
const ONLY: &str = "EVENTSTREAM_BENCH_ONLY";
const README: &str = "EVENTSTREAM_BENCH_README";

/// Location of the result pages, relative to the workspace root.
const RESULTS_DIRECTORY: &str = "docs/results";

/// Amount of work that a benchmark does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effort {
    /// Runs each case once with a small load, as a test.
    Test,
    Quick,
    Full,
}

impl Effort {
    /// Returns the effort requested of this process. `cargo bench` passes `--bench`, and `cargo test` does not.
    pub fn requested() -> Self {
        let has = |name: &str| env::args().any(|argument| argument == name);
        match (has("--bench") && !has("--test"), is_quick()) {
            (false, _) => Self::Test,
            (true, true) => Self::Quick,
            (true, false) => Self::Full,
        }
    }
}

/// Returns whether `--quick` was given.
pub fn is_quick() -> bool {
    env::var_os(QUICK).is_some()
}

/// Returns the `--only` filter, a substring of the case names to run.
pub fn only() -> String {
    env::var(ONLY).unwrap_or_default()
}

/// One run of a benchmark.
pub struct Run {
    name: &'static str,
    setting: Setting,
}

impl Run {
    /// Records the state of the machine before the benchmark loads it.
    pub fn start(name: &'static str) -> Self {
        Self { name, setting: Setting::of_machine() }
    }

    /// Records the names and versions of the third-party programs used.
    #[must_use]
    pub fn beside(self, others: Vec<String>) -> Self {
        Self { setting: self.setting.beside(others), ..self }
    }

    /// Prints the table, and writes the JSON file if one was requested.
    pub fn report(&self, rows: &[Row]) -> Result<()> {
        println!("\n{}\n{}", self.setting, table::for_terminal(rows));
        let Some(path) = env::var_os(JSON).map(PathBuf::from) else { return Ok(()) };
        fs::write(&path, row::to_json(rows)).map_err(|error| Error::of_io(&path.to_string_lossy(), &error))
    }

    /// Replaces the benchmark's page in the manual, if that was requested.
    pub fn publish(&self, rows: &[Row]) -> Result<()> {
        if env::var_os(README).is_some() { results::write(self.name, &self.setting, rows) } else { Ok(()) }
    }
}

/// Main function of a benchmark: measures the selected cases and reports their rows.
pub fn measure_cases<C>(
    benchmark: &'static str,
    cases: &[C],
    name: fn(&C) -> &str,
    measure: impl FnMut(&C) -> Vec<Row>,
) -> ExitCode {
    let (run, only) = (Run::start(benchmark), only());
    let cases: Vec<&C> = cases.iter().filter(|case| name(case).contains(&only)).collect();
    if cases.is_empty() {
        eprintln!("--only: no case has `{only}` in its name");
        return ExitCode::from(2);
    }
    let rows: Vec<Row> = cases.iter().copied().flat_map(measure).collect();
    if Effort::requested() == Effort::Test {
        // The test harness's summary line, which `cargo xtask verify` counts.
        println!("\ntest result: ok. {} passed; 0 failed; 0 ignored; 0 measured; 0 filtered out", cases.len());
        return ExitCode::SUCCESS;
    }
    exit_code(run.report(&rows).and_then(|()| run.publish(&rows)))
}

/// Prints an error, if there is one, and returns the exit code for it.
pub fn exit_code(result: Result<()>) -> ExitCode {
    result.map_or_else(
        |error| {
            eprintln!("{error}");
            ExitCode::from(error.exit_code())
        },
        |()| ExitCode::SUCCESS,
    )
}
