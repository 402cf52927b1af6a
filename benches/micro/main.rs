//! Microbenchmarks of the lock-free core. Each is compared with the closest equivalent crates in the same run.
//!
//! ```text
//!   spsc · mpsc ─► transfer   sends descriptors through a queue between pinned threads
//!   pool                      acquires and releases slots, on one thread and across two
//!   dedup ─► ids, maps        claims ids in a full table, with expiry
//!        └──────┴──► case     interleaves the candidates and passes the samples to criterion
//! ```
//!
//! Run them with `cargo xtask bench micro`. As a test, each case runs once with few operations and only checks
//! correctness.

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

/// Samples every candidate with criterion and returns the comparison rows.
fn measure(criterion: &mut Criterion, case: &Case) -> Vec<Row> {
    let turns = case.turns();
    let mut group = criterion.benchmark_group(case.name);
    group.sampling_mode(SamplingMode::Flat).throughput(criterion::Throughput::Elements(case::OPERATIONS));
    for (index, candidate) in case.candidates.iter().enumerate() {
        let sample = |iterations| turns.borrow_mut().sample(index, iterations);
        group.bench_function(*candidate, |bencher| bencher.iter_custom(sample));
    }
    group.finish();
    case.rows(&turns.borrow())
}
