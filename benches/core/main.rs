//! In-memory benchmark of the data path. Compares the engine's stages, from packet ring to handler, with a plain loop
//! that does the same work.
//!
//! ```text
//!   traffic ─► lap     packets in memory, rewritten before each lap
//!        ├─► pipeline  the engine's AF_XDP backend, dispatcher and workers, fed by simulated rings
//!        └─► plain     the lower bound: a loop without backpressure, ledger, clocks or topic names
//! ```
//!
//! No network is involved, so the results are reproducible. Run it with `cargo xtask bench core`. As a test, it runs
//! each case once and checks that every event arrives.

mod instructions;
mod lap;
mod pipeline;
mod plain;
mod rings;
mod traffic;

use std::process::ExitCode;

use eventstream_harness::row::{Better, Row};
use eventstream_harness::{Effort, measure_cases};

use crate::lap::{Candidate, Cost, STAGES};
use crate::pipeline::{Pipeline, Threads};
use crate::plain::Plain;
use crate::traffic::{Packing, Traffic};

/// A comparison of a candidate and a baseline under the same load.
struct Case {
    name: &'static str,
    ours: Setup,
    baseline: (&'static str, Setup),
}

/// Parameters of a candidate. Candidates are built on demand because their topic tables are large.
#[derive(Clone, Copy)]
enum Setup {
    Pipeline(Traffic, Threads),
    Plain(Traffic),
}

impl Setup {
    fn make(self) -> Box<dyn Candidate> {
        match self {
            Self::Pipeline(traffic, threads) => Box::new(Pipeline::new(traffic, threads)),
            Self::Plain(traffic) => Box::new(Plain::new(traffic)),
        }
    }
}

fn cases() -> Vec<Case> {
    let one = Traffic { topics: 1, event_bytes: 64, has_ids: false, packing: Packing::Full };
    let against_plain = |name, traffic| Case {
        name,
        ours: Setup::Pipeline(traffic, Threads::One),
        baseline: ("plain loop", Setup::Plain(traffic)),
    };
    let with_ids = Setup::Pipeline(Traffic { has_ids: true, ..one }, Threads::One);
    vec![
        against_plain("1_topic", one),
        against_plain("1000_topics", Traffic { topics: 1000, ..one }),
        against_plain("100000_topics", Traffic { topics: 100_000, ..one }),
        against_plain("single_events", Traffic { event_bytes: 128, packing: Packing::Single, ..one }),
        against_plain("inputs", Traffic { event_bytes: 128, packing: Packing::Input, ..one }),
        against_plain("1kb_events", Traffic { event_bytes: 1024, ..one }),
        against_plain("1_topic_ids", Traffic { has_ids: true, ..one }),
        Case { name: "deduplicated", ours: with_ids, baseline: ("no ids", Setup::Pipeline(one, Threads::One)) },
        Case {
            name: "two_cores",
            ours: Setup::Pipeline(one, Threads::Two),
            baseline: ("one core", Setup::Pipeline(one, Threads::One)),
        },
    ]
}

/// Returns the number of rounds and the number of laps per round.
fn scale() -> (usize, usize) {
    match Effort::requested() {
        Effort::Test => (1, 2),
        Effort::Quick => (7, 40),
        Effort::Full => (15, 200),
    }
}

fn main() -> ExitCode {
    if let Ok(counted) = std::env::var(instructions::COUNTED) {
        return run_counted(&counted);
    }
    measure_cases("core", &cases(), |case| case.name, |case| measure(case, scale()))
}

/// Measures the candidate and the baseline alternately, swapping the order each round so that noise affects both
/// equally.
fn measure(case: &Case, (rounds, laps): (usize, usize)) -> Vec<Row> {
    let (baseline, theirs) = case.baseline;
    let mut candidates = [case.ours.make(), theirs.make()];
    let mut costs: [Vec<Cost>; 2] = Default::default();
    // Round 0 warms up the caches and branch predictors.
    for round in 0..=rounds {
        for index in [round % 2, 1 - round % 2] {
            let mut cost = Cost::default();
            (0..laps).for_each(|_| cost += candidates[index].lap());
            if round > 0 {
                costs[index].push(cost);
            }
        }
    }
    let row = |metric: &str, of: &dyn Fn(&Cost) -> f64| {
        let [ours, theirs] = costs.each_ref().map(|costs| costs.iter().map(of).collect::<Vec<_>>());
        Row::of_rounds((case.name, metric, "ns/event"), &ours, baseline, &theirs, Better::Less)
    };
    let mut rows = vec![row("all", &Cost::ns)];
    if costs.iter().flatten().all(Cost::has_stages) {
        rows.extend(STAGES.iter().enumerate().map(|(stage, name)| row(name, &|cost| cost.stage_ns(stage))));
        rows.extend(instructions_of(case));
    }
    rows
}

/// Returns rows with the total and per-stage instruction counts, or no rows if counting is unavailable.
fn instructions_of(case: &Case) -> Vec<Row> {
    if Effort::requested() == Effort::Test {
        return Vec::new();
    }
    let counted = ["ours", "baseline"].map(|which| instructions::count(&format!("{}/{which}", case.name)));
    let [Some(ours), Some(theirs)] = counted else { return Vec::new() };
    let row = |stage: &str, ours: f64, theirs: f64| {
        let what = (case.name, &*format!("instructions, {stage}"), "per event");
        Row::of_rounds(what, &[ours], case.baseline.0, &[theirs], Better::Less)
    };
    let stages = STAGES.iter().zip(ours).zip(theirs).map(|((stage, ours), theirs)| row(stage, ours, theirs));
    std::iter::once(row("all", ours.iter().sum(), theirs.iter().sum())).chain(stages).collect()
}

/// Runs a few laps under callgrind and prints the number of events processed.
fn run_counted(candidate: &str) -> ExitCode {
    let found = cases().into_iter().find_map(|case| {
        let (name, of) = candidate.split_once('/')?;
        (case.name == name).then_some(if of == "ours" { case.ours } else { case.baseline.1 })
    });
    let Some(setup) = found else {
        eprintln!("core: unknown candidate {candidate}");
        return ExitCode::from(2);
    };
    let mut candidate: Box<dyn Candidate> = match setup {
        Setup::Pipeline(traffic, threads) => Box::new(Pipeline::counted(traffic, threads)),
        Setup::Plain(traffic) => Box::new(Plain::new(traffic)),
    };
    let mut cost = Cost::default();
    (0..4).for_each(|_| cost += candidate.lap());
    println!("{}", cost.events);
    ExitCode::SUCCESS
}
