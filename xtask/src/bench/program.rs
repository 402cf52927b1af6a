//! Benchmarks that are programs of their own: how `cargo xtask bench` runs one, and how the program learns what to measure.

use std::fs;
use std::path::Path;
use std::process::ExitCode;

use super::row::Row;
use super::setting::Setting;
use super::{Arguments, results, row, table};
use crate::process::{cargo, target_directory, visible};
use crate::{Error, Result, setup};

/// The contract with the program: where it writes its rows, that it is to hurry, and what it is to leave out.
const RESULTS: &str = "EVENTSTREAM_BENCH_RESULTS";
const QUICK: &str = "EVENTSTREAM_BENCH_QUICK";
const ONLY: &str = "EVENTSTREAM_BENCH_ONLY";

/// A folder with the programs under test, which are then not built again.
pub const PROGRAMS_VARIABLE: &str = "EVENTSTREAM_TEST_PROGRAMS";

/// How much a benchmark program does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effort {
    /// It runs as a test: each case once, with a small load.
    Test,
    Quick,
    Full,
}

impl Effort {
    /// What is asked of this process. `cargo bench` passes `--bench`, and `cargo test` does not.
    pub fn asked() -> Self {
        match (std::env::args().any(|argument| argument == "--bench"), std::env::var_os(QUICK)) {
            (false, _) => Self::Test,
            (true, Some(_)) => Self::Quick,
            (true, None) => Self::Full,
        }
    }
}

/// The main function of a benchmark program: measures the cases that are asked for, and writes their rows.
pub fn measure_cases<C>(cases: &[C], name: fn(&C) -> &str, measure: impl FnMut(&C) -> Vec<Row>) -> ExitCode {
    let only = std::env::var(ONLY).unwrap_or_default();
    let cases: Vec<&C> = cases.iter().filter(|case| name(case).contains(&only)).collect();
    if cases.is_empty() {
        eprintln!("--only: no case has `{only}` in its name");
        return ExitCode::from(2);
    }
    let rows: Vec<Row> = cases.iter().copied().flat_map(measure).collect();
    println!("\ntest result: ok. {} passed; 0 failed; 0 ignored; 0 measured; 0 filtered out", cases.len());
    if let Some(path) = std::env::var_os(RESULTS)
        && let Err(error) = fs::write(&path, row::to_json(&rows))
    {
        eprintln!("{}: {error}", path.display());
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

/// Builds and runs the benchmark `name` of the package.
pub(super) fn run(name: &str, arguments: &Arguments) -> Result<()> {
    setup::ensure(setup::Purpose::Run)?;
    run_with(name, arguments, None)
}

/// The same for one that starts engines.
pub(super) fn run_with_engine(name: &str, arguments: &Arguments) -> Result<()> {
    setup::ensure(setup::Purpose::Run)?;
    run_with(name, arguments, crate::run::build()?.eventstream.parent())
}

fn run_with(name: &str, arguments: &Arguments, programs: Option<&Path>) -> Result<()> {
    let rows_file = target_directory()?.join(format!("bench-{name}.json"));
    // What an earlier run left must not be taken for this one's.
    let _ = fs::remove_file(&rows_file);
    let bench = ["bench", "--package", "eventstream-benches", "--bench", name];
    visible(cargo().args(bench).arg("--no-run"))?;
    // Taken before the run, whose own load it would otherwise show.
    let setting = Setting::of_machine();
    let mut command = cargo();
    command.args(bench).args(["--", "--quiet", "--noplot"]).env(RESULTS, &rows_file);
    command.envs(programs.map(|folder| (PROGRAMS_VARIABLE, folder)));
    if arguments.quick {
        command.env(QUICK, "1");
    }
    if let Some(only) = &arguments.only {
        command.env(ONLY, only);
    }
    visible(&mut command)?;
    let text = fs::read_to_string(&rows_file).map_err(|error| Error::of_io(&rows_file.to_string_lossy(), &error))?;
    let rows = row::parse(&text)?;
    println!("\n{setting}\n{}", table::for_terminal(&rows));
    if let Some(path) = &arguments.json {
        fs::write(path, &text).map_err(|error| Error::of_io(&path.to_string_lossy(), &error))?;
    }
    if arguments.readme { results::write(name, &setting, &rows) } else { Ok(()) }
}
