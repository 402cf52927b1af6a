//! Instructions for an event, counted by callgrind: the same on a busy machine as on an idle one.

use std::process::{Command, Stdio};

use crate::lap::STAGES;

/// Makes this program run one contestant, such as `1_topic/ours`, for a few laps.
pub const COUNTED: &str = "EVENTSTREAM_BENCH_COUNTED";

/// Instructions of each stage for an event. `None`, with the reason on standard error, where valgrind is not installed or fails.
pub fn count(contestant: &str) -> Option<[f64; STAGES.len()]> {
    counted(contestant).map_err(|error| eprintln!("core: instructions of {contestant} are not counted: {error}")).ok()
}

fn counted(contestant: &str) -> Result<[f64; STAGES.len()], String> {
    let scratch = tempfile::tempdir().map_err(|error| error.to_string())?;
    let profile = scratch.path().join("callgrind.out");
    let program = std::env::current_exe().map_err(|error| error.to_string())?;
    let mut valgrind = Command::new("valgrind");
    valgrind.args(["--tool=callgrind", &format!("--callgrind-out-file={}", profile.display())]).arg(program);
    let events = output(valgrind.env(COUNTED, contestant))?;
    let events: f64 = events.trim().parse().map_err(|_| format!("it printed `{}`", events.trim()))?;
    let mut annotate = Command::new("callgrind_annotate");
    let costs = output(annotate.args(["--inclusive=yes", "--threshold=100", "--auto=no"]).arg(profile))?;
    let mut stages = [0.0; STAGES.len()];
    for (stage, name) in stages.iter_mut().zip(STAGES) {
        *stage =
            instructions(&costs, name).ok_or_else(|| format!("no costs of {name} in callgrind's answer"))? / events;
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

/// A function with parts from several files has a line for each; the largest is that of the whole.
fn instructions(costs: &str, stage: &str) -> Option<f64> {
    let of_stage = costs.lines().filter(|line| line.contains(&format!("core::lap::core_{stage}")));
    of_stage.filter_map(|line| line.split_whitespace().next()?.replace(',', "").parse().ok()).reduce(f64::max)
}
