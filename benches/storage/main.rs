//! Storage benchmark: the disk use of compressed segments, what compression costs, and the time to start and to search.
//!
//! Run it with `cargo xtask bench storage`. As a test, it runs each case once with a small log.

mod data;
mod interfaces;
mod layouts;
mod months;
mod peers;
mod size;
mod speed;
mod stages;

use std::process::ExitCode;

use eventstream_harness::row::Row;
use eventstream_harness::{Effort, measure_cases};

/// The amount of work in a case.
#[derive(Clone, Copy)]
struct Scale {
    rounds: usize,
    /// The number of events that the cases take as their unit.
    events: usize,
    /// Whether this is a measurement instead of a test.
    is_measured: bool,
}

/// A name, and the function that measures the case.
type Case = (&'static str, fn(&str, Scale) -> Vec<Row>);

const CASES: [Case; 13] = [
    ("size_raw_syslog", size::raw_syslog),
    ("size_decoded_syslog", size::decoded_syslog),
    ("size_decoded_flows", size::decoded_flows),
    ("flows", peers::flows),
    ("flights", peers::flights),
    ("interfaces", interfaces::measure),
    ("stages", stages::flows),
    ("layouts", layouts::measure),
    ("months", months::measure),
    ("ingest", speed::ingest),
    ("replay", speed::replay),
    ("startup", speed::startup),
    ("search", speed::search),
];

fn main() -> ExitCode {
    let scale = match Effort::requested() {
        Effort::Test => Scale { rounds: 1, events: 10_000, is_measured: false },
        Effort::Quick => Scale { rounds: 1, events: 300_000, is_measured: true },
        Effort::Full => Scale { rounds: 7, events: 300_000, is_measured: true },
    };
    measure_cases("storage", &CASES, |case| case.0, |(name, measure)| measure(name, scale))
}
