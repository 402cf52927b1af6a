//! The data path on memory: the engine's own stages between a ring of packets and a handler, beside a plain loop for the same work.
//!
//! ```text
//!   traffic ─► lap     packets in memory, written anew before each lap
//!        ├─► pipeline  AF_XDP back end, dispatcher, workers: the engine's code, fed by rings without a kernel
//!        └─► plain     one loop without back-pressure, ledger, clocks and topic names: the bound
//! ```
//!
//! No network takes part, so that results can be repeated. `cargo xtask bench core` runs this and makes the table. Run as a test, each
//! case is passed through once, and every event must arrive.

mod instructions;
mod lap;
mod pipeline;
mod plain;
mod rings;
mod traffic;

use std::process::ExitCode;

use eventstream_harness::row::{Better, Row};
use eventstream_harness::{Effort, measure_cases};

use crate::lap::{Contestant, Cost, STAGES};
use crate::pipeline::{Pipeline, Threads};
use crate::plain::Plain;
use crate::traffic::Traffic;

/// A comparison of two contestants under the same load.
struct Case {
    name: &'static str,
    ours: Setup,
    baseline: (&'static str, Setup),
}

/// A contestant that is not made yet: topic tables are large.
#[derive(Clone, Copy)]
enum Setup {
    Pipeline(Traffic, Threads),
    Plain(Traffic),
}

impl Setup {
    fn make(self) -> Box<dyn Contestant> {
        match self {
            Self::Pipeline(traffic, threads) => Box::new(Pipeline::new(traffic, threads)),
            Self::Plain(traffic) => Box::new(Plain::new(traffic)),
        }
    }
}

fn cases() -> Vec<Case> {
    let one = Traffic { topics: 1, event_bytes: 64, has_ids: false };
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

/// Rounds, and laps in each.
fn scale() -> (usize, usize) {
    match Effort::asked() {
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

/// Both contestants in turns, beginning with another one each round: what disturbs the machine disturbs both.
fn measure(case: &Case, (rounds, laps): (usize, usize)) -> Vec<Row> {
    let (baseline, theirs) = case.baseline;
    let mut contestants = [case.ours.make(), theirs.make()];
    let mut costs: [Vec<Cost>; 2] = Default::default();
    // The first one warms up caches and branch predictors.
    for round in 0..=rounds {
        for index in [round % 2, 1 - round % 2] {
            let mut cost = Cost::default();
            (0..laps).for_each(|_| cost += contestants[index].lap());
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

/// Of all stages and of each; nothing where instructions cannot be counted.
fn instructions_of(case: &Case) -> Vec<Row> {
    if Effort::asked() == Effort::Test {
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

/// Laps that an instruction counter watches; prints the number of their events.
fn run_counted(contestant: &str) -> ExitCode {
    let found = cases().into_iter().find_map(|case| {
        let (name, of) = contestant.split_once('/')?;
        (case.name == name).then_some(if of == "ours" { case.ours } else { case.baseline.1 })
    });
    let Some(setup) = found else {
        eprintln!("core: no contestant is called {contestant}");
        return ExitCode::from(2);
    };
    let mut contestant: Box<dyn Contestant> = match setup {
        Setup::Pipeline(traffic, threads) => Box::new(Pipeline::counted(traffic, threads)),
        Setup::Plain(traffic) => Box::new(Plain::new(traffic)),
    };
    let mut cost = Cost::default();
    (0..4).for_each(|_| cost += contestant.lap());
    println!("{}", cost.events);
    ExitCode::SUCCESS
}
