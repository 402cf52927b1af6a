//! Runs the cases of `cargo xtask bench gateway`. They are written as integration tests named `rates_of_*`, so that
//! they can reuse the tests' servers and clients for each target.

use std::time::Duration;

use crate::row::{Better, Row};
use crate::{Effort, Notes, Run, matches, only};

/// Number of events per case in an ordinary test run.
const TEST_EVENTS: u64 = 40_000;

/// The names of all cases.
pub const CASES: [&str; 9] = [
    "publish_http",
    "publish_grpc",
    "bridge_postgres",
    "bridge_nats",
    "bridge_kafka",
    "bridge_http",
    "bridge_clickhouse",
    "bridge_clickhouse_18",
    "bridge_parquet",
];

/// Runs one benchmark case. In an ordinary test run, only one round is run.
///
/// `round` is called with the number of events to send, which is `events` in a benchmark run. It returns the time taken
/// by the gateway and by each of the `baselines`.
pub fn measure<const N: usize>(
    case: &str,
    events: u64,
    notes: Notes,
    baselines: [&str; N],
    mut round: impl FnMut(u64) -> (Duration, [Duration; N]),
) {
    assert!(CASES.contains(&case), "add {case} to CASES");
    let (rounds, events) = match Effort::requested() {
        Effort::Test => {
            round(TEST_EVENTS);
            return;
        }
        _ if !matches(&only(), case) => return,
        Effort::Quick => (1, events),
        Effort::Full => (3, events),
    };
    let mut run = Run::start("gateway");
    let times: Vec<_> = (0..rounds).map(|_| round(events)).collect();
    let rate = |took: Duration| events as f64 / took.as_secs_f64() / 1e3;
    let ours: Vec<f64> = times.iter().map(|(ours, _)| rate(*ours)).collect();
    let row = |(index, baseline)| {
        let theirs: Vec<f64> = times.iter().map(|(_, theirs): &(_, [_; N])| rate(theirs[index])).collect();
        Row::of_rounds((case, "throughput", "k events/s"), &ours, baseline, &theirs, Better::More)
    };
    run.add(case, notes, baselines.into_iter().enumerate().map(row).collect());
    run.finish(&CASES).unwrap_or_else(|error| panic!("{error}"));
}
