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
use std::time::Duration;

use eventstream_harness::row::{Better, Row};
use eventstream_harness::{Effort, Notes, crate_version, measure_cases_with_notes, program_version, rounds, timed};
use eventstream_support::process::{capture, workspace_root};

const TOPIC: &str = "orders";
const PAYLOAD: &[u8] = &[b'x'; 64];
/// Default limit on unacknowledged events for publishers and subscribers in this project's client libraries.
const DEFAULT_WINDOW: usize = 1_024;
/// Default limit on unacknowledged messages of an async-nats publisher.
const NATS_WINDOW: usize = 5_000;
/// A large limit on a publisher's unacknowledged events. `eventstream send` uses this value, and the manual recommends
/// it for high rates.
const LARGE_WINDOW: usize = 32_768;
/// Limit on unacknowledged messages for the NATS consumers and nats-py. Matches `eventstream tail`.
const IN_FLIGHT: u32 = 4096;
/// Minimum duration of a published measurement of a Rust publisher.
const SUSTAINED: Duration = Duration::from_secs(10);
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
    /// The Rust library, with the given publisher window.
    Rust(usize),
    Command,
    Python,
}

const CASES: [(&str, Client, Job); 11] = [
    ("rust_publish", Client::Rust(DEFAULT_WINDOW), Job::Publish),
    ("rust_publish_logged", Client::Rust(DEFAULT_WINDOW), Job::PublishLogged),
    ("rust_large_window", Client::Rust(LARGE_WINDOW), Job::PublishLogged),
    ("rust_read", Client::Rust(DEFAULT_WINDOW), Job::Read),
    ("rust_read_durable", Client::Rust(DEFAULT_WINDOW), Job::ReadDurable),
    ("send_lines", Client::Command, Job::PublishLogged),
    ("tail", Client::Command, Job::Read),
    ("tail_durable", Client::Command, Job::ReadDurable),
    ("tail_group", Client::Command, Job::ReadInGroup),
    ("python_publish", Client::Python, Job::PublishLogged),
    ("python_read_durable", Client::Python, Job::ReadDurable),
];

fn main() -> ExitCode {
    measure_cases_with_notes("clients", &CASES, |case| case.0, |&(name, client, job)| measure(name, client, job))
}

fn measure(name: &str, client: Client, job: Job) -> (Notes, Vec<Row>) {
    if client == Client::Python && !python_has("eventstream") {
        eventstream_tests::skipped(name, "no python3 that can import the client was found");
        return Default::default();
    }
    // Slower clients get fewer events, so that a job of fixed size takes less than a second.
    let is_slow = client == Client::Python || (client, job) == (Client::Rust(DEFAULT_WINDOW), Job::PublishLogged);
    let (our_events, their_events) =
        (if is_slow { 100_000 } else { 1_000_000 }, if client == Client::Python { 10_000 } else { 50_000 });
    let (rounds, our_events, their_events) = match Effort::requested() {
        Effort::Test => {
            (1, if client == Client::Python { 500 } else { 5_000 }, if client == Client::Python { 50 } else { 500 })
        }
        Effort::Quick => (rounds(1), our_events, their_events),
        Effort::Full => (rounds(3), our_events, their_events),
    };
    let baselines: &[(&str, usize)] = match client {
        Client::Python => &[("nats-py", LARGE_WINDOW)],
        _ if job.reads() || Effort::requested() == Effort::Test => &[("async-nats", LARGE_WINDOW)],
        _ => &[("async-nats", NATS_WINDOW), ("async-nats, large window", LARGE_WINDOW)],
    };
    let is_sustained = Effort::requested() == Effort::Full && matches!(client, Client::Rust(_)) && !job.reads();
    let duration = if is_sustained { SUSTAINED } else { Duration::ZERO };
    let (mut ours, mut theirs) = (Vec::new(), vec![Vec::new(); baselines.len()]);
    for _ in 0..rounds {
        ours.extend(rate(our_events, duration, |events| Some(ours::run(client, job, events))));
        for ((_, window), rates) in baselines.iter().zip(&mut theirs) {
            rates.extend(rate(their_events, duration, |events| nats::run(client, job, *window, events)));
        }
    }
    let what = (name, "throughput", "k events/s");
    let rows =
        baselines.iter().zip(&theirs).map(|((peer, _), rates)| Row::of_rounds(what, &ours, peer, rates, Better::More));
    let notes =
        if Effort::requested() == Effort::Test { Notes::default() } else { notes(client, job, rounds, is_sustained) };
    (notes, rows.collect())
}

/// Returns the rate of the first run that lasts for `duration`, in thousands of events per second. Each run that is too
/// short sets the number of events for the next.
fn rate(mut events: usize, duration: Duration, run: impl Fn(usize) -> Option<Duration>) -> Option<f64> {
    loop {
        let took = run(events)?;
        let per_s = events as f64 / took.as_secs_f64();
        if took >= duration {
            return Some(per_s / 1e3);
        }
        events = (1.3 * per_s * duration.as_secs_f64()) as usize;
    }
}

fn notes(client: Client, job: Job, rounds: usize, is_sustained: bool) -> Notes {
    let length = if is_sustained {
        format!("at least {} s", SUSTAINED.as_secs())
    } else {
        "a fixed number of events".to_owned()
    };
    let ours = match client {
        Client::Rust(LARGE_WINDOW) => format!("a window of {LARGE_WINDOW} events"),
        Client::Rust(_) | Client::Python => format!("the default window of {DEFAULT_WINDOW} events"),
        Client::Command => "the command's default settings".to_owned(),
    };
    let theirs = match client {
        Client::Rust(_) | Client::Command if !job.reads() => {
            format!("the default window of {NATS_WINDOW} messages, or a large one of {LARGE_WINDOW}")
        }
        _ => format!("a window of {IN_FLIGHT} messages"),
    };
    let storage = match job {
        Job::Publish => "Neither server stores events on disk.",
        _ => "The engine syncs every 5 ms, and acknowledges after the sync. JetStream acknowledges without a sync.",
    };
    let library = match client {
        Client::Python => {
            let script = "import importlib.metadata as m; print(m.version('nats-py'))";
            format!(
                "nats-py {}",
                capture(python().args(["-c", script])).as_deref().map_or("(not installed)", str::trim)
            )
        }
        _ => crate_version("async-nats"),
    };
    Notes {
        versions: vec![program_version("nats-server", "--version"), library],
        settings: vec![
            format!("64-byte events. Rounds: {rounds}, of {length} each. {storage}"),
            format!("Ours: {ours}."),
            format!("NATS: {theirs}."),
        ],
    }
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
    let window = if library == "nats" { IN_FLIGHT as usize } else { DEFAULT_WINDOW };
    let mut command = python();
    command.args(["benches/clients/rates.py", library, verb, address, &events.to_string(), &window.to_string()]);
    let seconds = capture(&mut command).unwrap_or_else(|error| panic!("{error}"));
    Duration::from_secs_f64(seconds.trim().parse().expect("the script prints seconds"))
}
