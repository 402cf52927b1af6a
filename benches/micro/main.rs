//! Micro benchmarks of the lock-free core, each beside the closest crates for the same job, in the same run.
//!
//! ```text
//!   spsc · mpsc ─► transfer   descriptors through a queue, between pinned threads
//!   pool                      slots acquired and released, on one thread and across two
//!   dedup ─► ids, maps        ids claimed in a full table, with expiry
//!        └──────┴──► case     contestants measured in turns, handed to criterion, compared
//! ```
//!
//! `cargo xtask bench micro` runs them and makes the table. Run as a test, every case is passed through once with few
//! operations, and only what comes out is checked.

mod baselines;
mod case;
mod dedup;
mod descriptor;
mod ids;
mod machine;
mod maps;
mod mpsc;
mod pool;
mod spsc;
mod transfer;

use std::process::ExitCode;
use std::time::Duration;

use criterion::{Criterion, SamplingMode};
use eventstream_harness::measure_cases;
use eventstream_harness::row::Row;

use crate::case::{Case, Scale};

fn main() -> ExitCode {
    let scale = Scale::of_process();
    if let Err(lack) = machine::has_memory(dedup::bytes_needed(scale)) {
        eprintln!("micro: {lack}");
        return ExitCode::from(2);
    }
    let mut criterion = Criterion::default()
        .sample_size(scale.samples())
        .warm_up_time(case::WARM_UP)
        .measurement_time(Duration::from_secs(1))
        .nresamples(2_000)
        .configure_from_args();
    let cases: Vec<Case> =
        [spsc::cases, mpsc::cases, pool::cases, dedup::cases].iter().flat_map(|cases| cases(scale)).collect();
    let code = measure_cases("micro", &cases, |case| case.name, |case| measure(&mut criterion, case));
    criterion.final_summary();
    code
}

/// Lets criterion take its samples of every contestant, and compares what the rounds took.
fn measure(criterion: &mut Criterion, case: &Case) -> Vec<Row> {
    let turns = case.turns();
    let mut group = criterion.benchmark_group(case.name);
    group.sampling_mode(SamplingMode::Flat).throughput(criterion::Throughput::Elements(case::OPERATIONS));
    for (index, contestant) in case.contestants.iter().enumerate() {
        let sample = |iterations| turns.borrow_mut().sample(index, iterations);
        group.bench_function(*contestant, |bencher| bencher.iter_custom(sample));
    }
    group.finish();
    case.rows(&turns.borrow())
}
