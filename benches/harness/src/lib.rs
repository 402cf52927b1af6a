//! Code that all benchmarks share: the options of `cargo xtask bench`, result tables, and the manual's generated text.
//!
//! ```text
//!   row ─► results    the stored measurements, in docs/results/BENCHMARK.json
//!            └► pages    renders them: table (result pages), summaries (README), targets, recipes (sizing)
//!   specialists ─► collector ─► child    configure and start the third-party collectors
//! ```
#![forbid(unsafe_code)]

pub mod child;
pub mod collector;
pub mod gateway;
pub mod pages;
pub mod recipes;
mod results;
pub mod row;
mod runs;
mod setting;
pub mod specialists;
mod summaries;
mod table;
mod targets;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};
use std::{env, fs};

use eventstream_support::process::workspace_root;
use eventstream_support::{Error, Result};

use results::Measurement;
pub use results::Notes;
use row::Row;
pub use setting::{Setting, crate_version, program_version};

/// Environment variables that pass the options of `cargo xtask bench` to a benchmark. Command-line flags cannot be
/// used, because criterion and libtest parse the command line.
pub mod variables {
    /// `quick` or `full`. Unset in a test.
    pub const EFFORT: &str = "EVENTSTREAM_BENCH_EFFORT";
    pub const JSON: &str = "EVENTSTREAM_BENCH_RESULTS";
    pub const ONLY: &str = "EVENTSTREAM_BENCH_ONLY";
    pub const README: &str = "EVENTSTREAM_BENCH_README";
    pub const ROUNDS: &str = "EVENTSTREAM_BENCH_ROUNDS";
    /// Set for `bench overload`, which shares its binary with `bench e2e`.
    pub const OVERLOAD: &str = "EVENTSTREAM_BENCH_OVERLOAD";
    /// The options of `bench flood`, as a JSON object.
    pub const FLOOD: &str = "EVENTSTREAM_BENCH_FLOOD";
    /// The options of `bench nic`, as a JSON object.
    pub const NIC: &str = "EVENTSTREAM_BENCH_NIC";
}

/// Location of the results, relative to the workspace root.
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
    /// Returns the effort level for this run. `cargo bench` passes `--bench`, and `cargo test` does not.
    pub fn requested() -> Self {
        let has = |name: &str| env::args().any(|argument| argument == name);
        match env::var(variables::EFFORT).as_deref() {
            Ok("quick") => Self::Quick,
            Ok(_) => Self::Full,
            Err(_) if has("--bench") && !has("--test") => Self::Full,
            Err(_) => Self::Test,
        }
    }
}

/// Returns the `--only` filter.
pub fn only() -> String {
    env::var(variables::ONLY).unwrap_or_default()
}

/// Returns the number of rounds that `--rounds` requests, or else `default`.
pub fn rounds(default: usize) -> usize {
    env::var(variables::ROUNDS).ok().and_then(|rounds| rounds.parse().ok()).unwrap_or(default)
}

/// Returns whether `name` contains any of the comma-separated parts of `filter`, or is listed in an [`exactly`] filter.
fn matches(filter: &str, name: &str) -> bool {
    let is_match = |part: &str| part.strip_prefix('=').map_or(name.contains(part), |whole| whole == name);
    filter.is_empty() || filter.split(',').any(|part| !part.is_empty() && is_match(part))
}

/// Returns a filter that selects `cases`, but not the cases with longer names that contain them.
pub fn exactly(cases: &[&str]) -> String {
    Vec::from_iter(cases.iter().map(|case| format!("={case}"))).join(",")
}

/// Returns the cases that match `filter`. Fails if there are none.
pub fn select<'a, C>(filter: &str, cases: &'a [C], name: fn(&C) -> &str) -> Result<Vec<&'a C>> {
    let selected: Vec<&C> = cases.iter().filter(|case| matches(filter, name(case))).collect();
    if selected.is_empty() {
        let names: Vec<&str> = cases.iter().map(name).collect();
        return Err(Error::failed(format!("--only matches no case; the cases are {}", names.join(", "))));
    }
    Ok(selected)
}

/// One run of a benchmark.
pub struct Run {
    benchmark: &'static str,
    setting: Setting,
    measurements: Vec<Measurement>,
}

impl Run {
    /// Records the state of the machine before the benchmark loads it.
    pub fn start(benchmark: &'static str) -> Self {
        Self { benchmark, setting: Setting::of_machine().abridged(), measurements: Vec::new() }
    }

    /// Adds the results of one case. A case without rows was skipped, and is ignored.
    pub fn add(&mut self, case: &str, notes: Notes, rows: Vec<Row>) {
        if !rows.is_empty() {
            self.measurements.push(Measurement { case: case.to_owned(), setting: self.setting.clone(), notes, rows });
        }
    }

    /// Prints the results, and handles `--json` and `--readme`. Stored results of cases that are not in `all_cases` are
    /// deleted.
    pub fn finish(self, all_cases: &[&str]) -> Result<()> {
        println!("\nMeasured {}.", self.setting);
        self.measurements.iter().for_each(|measurement| print!("\n{}", table::for_terminal(measurement)));
        if let Some(path) = env::var_os(variables::JSON).map(PathBuf::from) {
            let rows = self.measurements.iter().flat_map(|measurement| &measurement.rows);
            let text = format!("{:#}\n", rows.map(Row::to_json).collect::<serde_json::Value>());
            fs::write(&path, text).map_err(|error| Error::of_io(&path.to_string_lossy(), &error))?;
        }
        self.store(all_cases)
    }

    /// With `--readme`, stores the results so far and rewrites the manual.
    pub fn store(&self, all_cases: &[&str]) -> Result<()> {
        if env::var_os(variables::README).is_none() {
            return Ok(());
        }
        let root = workspace_root();
        results::update(&root, self.benchmark, &self.measurements, all_cases)?;
        pages::write(&root)
    }
}

/// Main function of a benchmark: measures the selected cases and reports their rows.
pub fn measure_cases<C>(
    benchmark: &'static str,
    cases: &[C],
    name: fn(&C) -> &str,
    mut measure: impl FnMut(&C) -> Vec<Row>,
) -> ExitCode {
    measure_cases_with_notes(benchmark, cases, name, |case| (Notes::default(), measure(case)))
}

/// Like [`measure_cases`], for cases that also report versions and settings.
pub fn measure_cases_with_notes<C>(
    benchmark: &'static str,
    cases: &[C],
    name: fn(&C) -> &str,
    mut measure: impl FnMut(&C) -> (Notes, Vec<Row>),
) -> ExitCode {
    exit_code(select(&only(), cases, name).and_then(|selected| {
        let mut run = Run::start(benchmark);
        let names = Vec::from_iter(cases.iter().map(name));
        for case in &selected {
            let (notes, rows) = measure(case);
            run.add(name(case), notes, rows);
            run.store(&names)?;
        }
        if Effort::requested() == Effort::Test {
            // The test harness's summary line, which `cargo xtask verify` counts.
            println!("\ntest result: ok. {} passed; 0 failed; 0 ignored; 0 measured; 0 filtered out", selected.len());
            return Ok(());
        }
        run.finish(&names)
    }))
}

/// Returns the time that `work` takes.
pub fn timed(work: impl FnOnce()) -> Duration {
    let began = Instant::now();
    work();
    began.elapsed()
}

/// Returns the id, name and CPU time of each running thread of a process.
pub fn thread_times(pid: i32) -> impl Iterator<Item = ((u32, String), Duration)> {
    fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten().filter_map(|thread| {
        let read = |name| fs::read_to_string(thread.path().join(name)).ok();
        let time = Duration::from_nanos(read("schedstat")?.split(' ').next()?.parse().ok()?);
        Some(((thread.file_name().to_str()?.parse().ok()?, read("comm")?.trim_end().to_owned()), time))
    })
}

/// Returns the CPU time that a running engine has spent on compressing its log.
pub fn compression_time(pid: i32) -> Result<Duration> {
    let found = thread_times(pid).find_map(|((_, name), time)| name.ends_with("compress").then_some(time));
    found.ok_or_else(|| Error::failed(format!("cannot read the CPU time of the `compress` thread of process {pid}")))
}

/// Prints the error, if any, and returns the corresponding exit code.
pub fn exit_code(result: Result<()>) -> ExitCode {
    result.map_or_else(
        |error| {
            eprintln!("{error}");
            ExitCode::from(error.exit_code())
        },
        |()| ExitCode::SUCCESS,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_filter_is_a_list_of_substrings() {
        assert!(matches("", "log_1k") && matches("xdp,log", "log_1k"));
        assert!(!matches("xdp,tcp", "log_1k") && !matches("xdp,", "log_1k"));
        let filter = exactly(&["flows", "search"]);
        assert!(matches(&filter, "flows") && !matches(&filter, "size_decoded_flows"));
    }
}
