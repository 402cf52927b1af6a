//! Compares this project's clients and commands, running against a real engine, with the NATS clients running against a
//! JetStream server.
//!
//! ```text
//!   ours       the Rust library, `eventstream send` and `tail`
//!   nats       async-nats
//!   rates.py   the Python library, and nats-py if it is installed
//! ```
//!
//! Each measurement starts a new server. Run it with `cargo xtask bench clients`. As a test, it runs each case once and
//! checks that every event arrives.

mod nats;
mod ours;

use std::process::{Command, ExitCode};
use std::time::{Duration, Instant};

use eventstream_harness::row::{Better, Row};
use eventstream_harness::{Effort, measure_cases};
use eventstream_support::process::{capture, workspace_root};

const TOPIC: &str = "orders";
const PAYLOAD: &[u8] = &[b'x'; 64];
/// Maximum number of unacknowledged events per publisher. Matches `eventstream send`.
const OUTSTANDING: usize = 32_768;
/// Maximum number of in-flight events per durable subscriber, matching `eventstream tail`. Also the window size of the
/// Python publishers.
const IN_FLIGHT: u32 = 4096;
/// Number of events that a durable Rust subscriber acknowledges per batch.
const DONE_TOGETHER: usize = 256;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Job {
    /// Publishes with acks to a server that has no disk storage.
    Publish,
    PublishLogged,
    /// Reads events that are already in the log.
    Read,
    ReadDurable,
    ReadInGroup,
}

impl Job {
    fn reads(self) -> bool {
        !matches!(self, Self::Publish | Self::PublishLogged)
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Client {
    Rust,
    Command,
    Python,
}

const CASES: [(&str, Client, Job); 10] = [
    ("rust_publish", Client::Rust, Job::Publish),
    ("rust_publish_logged", Client::Rust, Job::PublishLogged),
    ("rust_read", Client::Rust, Job::Read),
    ("rust_read_durable", Client::Rust, Job::ReadDurable),
    ("send_lines", Client::Command, Job::PublishLogged),
    ("tail", Client::Command, Job::Read),
    ("tail_durable", Client::Command, Job::ReadDurable),
    ("tail_group", Client::Command, Job::ReadInGroup),
    ("python_publish", Client::Python, Job::PublishLogged),
    ("python_read_durable", Client::Python, Job::ReadDurable),
];

fn main() -> ExitCode {
    measure_cases(
        "clients",
        &CASES,
        |case| case.0,
        |&(name, client, job)| measure(name, client, job).into_iter().collect(),
    )
}

fn measure(name: &str, client: Client, job: Job) -> Option<Row> {
    let (rounds, events) = match Effort::requested() {
        Effort::Test => (1, 5_000),
        Effort::Quick => (2, 1_000_000),
        Effort::Full => (7, 1_000_000),
    };
    if client == Client::Python && !python_has("eventstream") {
        eventstream_tests::skipped(name, "no python3 that can import the client was found");
        return None;
    }
    // Slower clients get fewer events, so that each run takes about a second.
    let (peer, events) = if client == Client::Python { ("nats-py", events / 10) } else { ("async-nats", events) };
    let rate = |events: usize, took: Duration| events as f64 / took.as_secs_f64() / 1e3;
    let (mut ours, mut theirs) = (Vec::new(), Vec::new());
    for _ in 0..rounds {
        ours.push(rate(events, ours::run(client, job, events)));
        theirs.extend(nats::run(client, job, events / 10).map(|took| rate(events / 10, took)));
    }
    Some(Row::of_rounds((name, "throughput", "k/s"), &ours, peer, &theirs, Better::More))
}

fn timed(work: impl FnOnce()) -> Duration {
    let began = Instant::now();
    work();
    began.elapsed()
}

fn python() -> Command {
    let mut command = Command::new("python3");
    command.current_dir(workspace_root()).env("PYTHONPATH", "clients/python");
    command
}

fn python_has(module: &str) -> bool {
    capture(python().args(["-c", &format!("import {module}")])).is_ok()
}

/// Runs the Python script and returns the time it reports, which excludes interpreter startup.
fn run_python(library: &str, job: Job, address: &str, events: usize) -> Duration {
    let verb = if job.reads() { "read" } else { "publish" };
    let mut command = python();
    command.args(["benches/clients/rates.py", library, verb, address, &events.to_string(), &IN_FLIGHT.to_string()]);
    let seconds = capture(&mut command).unwrap_or_else(|error| panic!("{error}"));
    Duration::from_secs_f64(seconds.trim().parse().expect("the script prints seconds"))
}
