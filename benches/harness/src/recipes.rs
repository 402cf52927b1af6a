//! The cases of `jobs` that measure the shipped recipes, and their table in the sizing guide.

use std::fmt::Write;

use eventstream_support::recipe;

use crate::results::{Measurement, Results};
use crate::row::Row;
use crate::runs::Runs;
use crate::table::rounded;

/// The share of the total below which a thread counts as nearly idle.
const BUSY_SHARE: f64 = 0.02;
/// The start of the metric in a row about one thread.
const THREAD: &str = "thread ";

/// The peak of anonymous memory, and that of mapped files.
pub const MEMORY_METRICS: [&str; 2] = ["memory for data", "mapped code"];

/// Returns the names of the collectors' recipes. The others have no decoder or target to measure.
pub fn measured() -> Vec<String> {
    Vec::from_iter(recipe::names().into_iter().filter(|name| !["ab-feed", "fleet"].contains(&name.as_str())))
}

/// Returns the case of `jobs` that measures `recipe`.
pub fn case_of(recipe: &str) -> &str {
    match recipe {
        "flow-history" => "history_heavy",
        "flows-to-kafka" => "kafka",
        "statsd-to-graphite" => "statsd",
        "syslog-to-files" => "files_heavy",
        _ => recipe,
    }
}

/// Returns a row for each thread's CPU time per record, busiest first. It leaves out the threads that are nearly idle,
/// and all but the busiest of those that share a name.
pub fn thread_rows(case: &str, total_ns: f64, mut threads: Vec<(&str, f64)>) -> Vec<Row> {
    threads.sort_by(|(_, a), (_, b)| b.total_cmp(a));
    let mut rows: Vec<Row> = Vec::new();
    for (thread, time_ns) in threads {
        let metric = format!("{THREAD}{thread}");
        if time_ns >= total_ns * BUSY_SHARE && rows.iter().all(|row| row.metric != metric) {
            rows.push(Row::alone((case, &metric, "ns/record"), time_ns));
        }
    }
    rows
}

/// Returns whether a thread's work grows with the load, and cannot be divided among more cores.
fn is_serial(recipe: &str, thread: &str) -> bool {
    if thread.starts_with("data") {
        // A statsd input always uses one shard.
        return recipe.starts_with("statsd");
    }
    !["shaper", "eventstream", "control", "tokio"].iter().any(|name| thread.starts_with(name))
}

/// Formats the total CPU time, the limiting thread and its time, and the memory.
fn cells(recipe: &str, Measurement { rows, .. }: &Measurement) -> Option<String> {
    let microseconds = |row: &Row| rounded(row.ours.median / 1e3);
    let total = rows.iter().find(|row| row.metric == "CPU")?;
    let threads = || rows.iter().filter_map(|row| Some((row.metric.strip_prefix(THREAD)?, row)));
    // If every serial thread is nearly idle, only the shards limit the recipe.
    let (thread, row) = threads().find(|(thread, _)| is_serial(recipe, thread)).or(threads().next())?;
    let mebibytes = |metric| rows.iter().find(|row| row.metric == metric).map(|row| format!("{:.0}", row.ours.median));
    let [data, code] = MEMORY_METRICS.map(|metric| mebibytes(metric).unwrap_or_else(|| "not measured".to_owned()));
    Some(format!("{} | `{thread}` | {} | {data} | {code}", microseconds(total), microseconds(row)))
}

pub(crate) fn render(recipes: &[String], results: &Results) -> String {
    let mut text = String::from("| recipe | µs per event | limiting thread | its µs | MiB of data | MiB of code |\n");
    text += "|---|---|---|---|---|---|\n";
    let mut runs = Runs::default();
    for recipe in recipes {
        let case = results.find(&format!("jobs/{}", case_of(recipe)));
        let cells = case.and_then(|case| cells(recipe, case).inspect(|_| runs.add(case)));
        let _ = writeln!(text, "| `{recipe}` | {} |", cells.as_deref().unwrap_or("not measured | | | |"));
    }
    text + "\nKafka and the other targets are mocks, except for ClickHouse, PostgreSQL and files.\n" + &runs.legend()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_is_the_busiest_thread_that_cannot_be_multiplied() {
        let limit = |recipe, threads: &[(&str, f64)]| {
            let mut rows = thread_rows(recipe, 100e3, threads.to_vec());
            rows.push(Row::alone((recipe, "CPU", "ns/record"), 100e3));
            rows.extend(MEMORY_METRICS.map(|metric| Row::alone((recipe, metric, "MiB"), 7.4)));
            cells(recipe, &Measurement { rows, ..Measurement::default() }).unwrap().replace(" | 7 | 7", "")
        };
        let threads = [("writer", 1e3), ("data-0", 40e3), ("shaper", 50e3), ("writer", 2.5e3), ("control", 3e3)];
        assert_eq!(limit("flows", &threads), "100 | `writer` | 2.50");
        assert_eq!(limit("statsd", &threads), "100 | `data-0` | 40.0");
        let threads = [("log", 1.5e3), ("data", 98e3)];
        assert_eq!(limit("alerts", &threads), "100 | `data` | 98.0", "a nearly idle thread is no limit");
    }
}
