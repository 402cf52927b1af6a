//! Counts instructions per event with callgrind. Unlike timings, the counts do not depend on machine load.

use std::process::{Command, Stdio};

use crate::lap::STAGES;

/// Environment variable that names a case and one of its setups, such as `1_topic/0`. If it is set, this binary only
/// runs a few passes of that candidate, for callgrind to count.
pub const COUNTED: &str = "EVENTSTREAM_BENCH_COUNTED";

/// Returns the instructions per event for each stage. If valgrind is missing or fails, prints the reason to stderr and
/// returns `None`.
pub fn count(candidate: &str) -> Option<[f64; STAGES.len()]> {
    counted(candidate).map_err(|error| eprintln!("core: cannot count instructions for {candidate}: {error}")).ok()
}

fn counted(candidate: &str) -> Result<[f64; STAGES.len()], String> {
    let scratch = tempfile::tempdir().map_err(|error| error.to_string())?;
    let profile = scratch.path().join("callgrind.out");
    let program = std::env::current_exe().map_err(|error| error.to_string())?;
    let mut valgrind = Command::new("valgrind");
    valgrind.args(["--tool=callgrind", &format!("--callgrind-out-file={}", profile.display())]).arg(program);
    let events = output(valgrind.env(COUNTED, candidate))?;
    let events: f64 = events.trim().parse().map_err(|_| format!("expected an event count, got `{}`", events.trim()))?;
    let mut annotate = Command::new("callgrind_annotate");
    let costs = output(annotate.args(["--inclusive=yes", "--threshold=100", "--auto=no"]).arg(profile))?;
    let mut stages = [0.0; STAGES.len()];
    for (stage, name) in stages.iter_mut().zip(STAGES) {
        *stage = instructions(&costs, name).ok_or_else(|| format!("callgrind reported no costs for {name}"))? / events;
    }
    Ok(stages)
}

fn output(command: &mut Command) -> Result<String, String> {
    let name = command.get_program().to_string_lossy().into_owned();
    let output = command.stderr(Stdio::null()).output().map_err(|error| format!("{name}: {error}"))?;
    if output.status.success() {
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    } else {
        Err(format!("{name}: {}", output.status))
    }
}

/// Returns the instruction count of a stage from callgrind's output. A function with code inlined from several files is
/// listed once per file. The largest of those counts is the function's total.
fn instructions(costs: &str, stage: &str) -> Option<f64> {
    let of_stage = costs.lines().filter(|line| line.contains(&format!("core::lap::core_{stage}")));
    of_stage.filter_map(|line| line.split_whitespace().next()?.replace(',', "").parse().ok()).reduce(f64::max)
}
