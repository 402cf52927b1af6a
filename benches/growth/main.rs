//! Scaling benchmark. Measures how CPU time per event and memory use change when one dimension grows tenfold under the
//! same load.
//!
//! Run it with `cargo xtask bench growth`. As a test, it runs each case once at 1% of its size and checks that every
//! event arrives.

mod loads;

use std::process::ExitCode;

use eventstream_harness::row::{Better, Row};
use eventstream_harness::{Effort, measure_cases};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::loads::Cost;

struct Case {
    name: &'static str,
    size: usize,
    events: usize,
    /// Runs the load, given a size and an event count.
    load: fn(usize, usize) -> Cost,
}

const CASES: [Case; 5] = [
    Case { name: "100000_topics", size: 100_000, events: 4_000_000, load: loads::topics },
    Case { name: "10000_connections", size: 10_000, events: 4_000_000, load: loads::connections },
    Case { name: "100000_subscriptions", size: 100_000, events: 400_000, load: loads::subscriptions },
    Case { name: "10000_durable_names", size: 10_000, events: 400_000, load: loads::durable_names },
    Case { name: "10000000_records", size: 10_000_000, events: 400_000, load: loads::log_size },
];

fn main() -> ExitCode {
    let limit = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit })
        .expect("failed to raise the soft limit on open files");
    measure_cases("growth", &CASES, |case| case.name, measure)
}

fn measure(case: &Case) -> Vec<Row> {
    let (rounds, divisor) = match Effort::requested() {
        Effort::Test => (1, 100),
        Effort::Quick => (1, 1),
        Effort::Full => (7, 1),
    };
    let round = |_| [case.size, case.size / 10].map(|size| (case.load)(size / divisor, case.events / divisor));
    let costs: Vec<[Cost; 2]> = (0..rounds).map(round).collect();
    let row = |metric, unit, of: fn(&Cost) -> f64| {
        let [all, tenth] = [0, 1].map(|index| costs.iter().map(|round| of(&round[index])).collect::<Vec<_>>());
        Row::of_rounds((case.name, metric, unit), &all, "a tenth", &tenth, Better::Less)
    };
    vec![
        row("CPU", "ns/event", |cost| cost.event_ns),
        row("memory", "MB", |cost| cost.resident_bytes as f64 / 1e6),
        row("setup CPU time", "ms", |cost| cost.set_up.as_secs_f64() * 1e3),
    ]
}
