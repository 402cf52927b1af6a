//! Benchmarks the engine and its own clients, for comparison with the NATS baseline.

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use eventstream_client::{Delivery, Message, Options, Publisher, Start, Subscriber, Subscription};
use eventstream_tests::binaries;
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::Setup;

use crate::{Client, DONE_TOGETHER, Job, LARGE_WINDOW, PAYLOAD, TOPIC, run_python, timed};

/// Times a job against a new engine.
pub fn run(client: Client, job: Job, events: usize) -> Duration {
    let directory = DataDir::new();
    let storage = if job == Job::Publish { String::new() } else { directory.storage("") };
    let engine = Setup::default().config(&storage).start();
    let address = format!("127.0.0.1:{}", engine.tcp_port());
    if job.reads() {
        publish(&address, LARGE_WINDOW, events);
    }
    let took = match client {
        Client::Rust(_) if job.reads() => timed(|| read(&address, job, events)),
        Client::Rust(window) => timed(|| publish(&address, window, events)),
        Client::Command => run_command(&address, job, events, &directory.path().with_extension("txt")),
        Client::Python => run_python("eventstream", job, &address, events),
    };
    let ended = engine.drain();
    ended.assert_balanced();
    assert_eq!(ended.processed(), events as u64);
    took
}

fn publish(address: &str, window: usize, events: usize) {
    let options = Options { max_outstanding: window, ..Options::default() };
    let publisher = Publisher::with_options(address, options).unwrap();
    for _ in 0..events {
        publisher.publish(Message::new(TOPIC, PAYLOAD)).unwrap();
    }
    publisher.flush().unwrap();
}

fn read(address: &str, job: Job, events: usize) {
    let all = Subscription::new(TOPIC).start(Start::Earliest);
    let subscription = if job == Job::Read { all } else { all.durable("bench") };
    let mut subscriber = Subscriber::new(address, subscription).unwrap();
    let mut undone = Vec::new();
    for offset in 0..events as u64 {
        let Some(Ok(Delivery::Event(event))) = subscriber.next() else { panic!("event {offset} is missing") };
        assert_eq!(event.offset, Some(offset));
        if job != Job::Read {
            undone.push(event);
        }
        if undone.len() == DONE_TOGETHER {
            subscriber.done(&undone.iter().collect::<Vec<_>>()).unwrap();
            undone.clear();
        }
    }
}

/// Times `send` reading from a file, or `tail` writing to a file.
fn run_command(address: &str, job: Job, events: usize, file: &Path) -> Duration {
    let lines = [PAYLOAD, b"\n"].concat().repeat(events);
    let mut command = Command::new(binaries::engine());
    if job.reads() {
        command.args(["tail", TOPIC, "--payload", "--start", "earliest", "--count", &events.to_string()]);
        command.args((job == Job::ReadDurable).then_some("--durable=bench"));
        command.args((job == Job::ReadInGroup).then_some("--group=bench")).stdout(File::create(file).unwrap());
    } else {
        fs::write(file, &lines).unwrap();
        command.args(["send", TOPIC, "--lines", "--file"]).arg(file);
    }
    let took = timed(|| assert!(command.args(["--address", address]).status().unwrap().success()));
    assert!(fs::read(file).unwrap() == lines, "the printed lines differ from the published lines");
    took
}
