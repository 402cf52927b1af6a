//! A subscriber and repeated searches, which run on their own threads throughout the soak.

use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{JoinHandle, sleep, spawn};
use std::time::Duration;

use eventstream_client::{Delivery, Start, Subscriber, Subscription};
use eventstream_tests::binaries;
use serde_json::Value;

#[derive(Default)]
struct Progress {
    delivered: AtomicU64,
    searches: AtomicU64,
    /// Incremented before and after each takeover, so it is odd during one.
    takeover_phase: AtomicU64,
    is_stopped: AtomicBool,
}

/// The running readers. They stop when this is dropped.
pub struct Readers {
    progress: Arc<Progress>,
    threads: Vec<JoinHandle<()>>,
}

impl Readers {
    /// Starts reading `topic` from the engine on `tcp_port`.
    pub fn start(tcp_port: u16, topic: &str) -> Self {
        let progress = Arc::<Progress>::default();
        let start = |read: fn(&str, &str, &Progress)| {
            let (topic, progress) = (topic.to_owned(), progress.clone());
            spawn(move || read(&format!("127.0.0.1:{tcp_port}"), &topic, &progress))
        };
        Self { threads: vec![start(subscribe), start(search)], progress }
    }

    /// Returns the number of events that the subscriber has received.
    pub fn delivered(&self) -> u64 {
        assert!(!self.threads.iter().any(JoinHandle::is_finished), "a reader has failed");
        self.progress.delivered.load(Ordering::SeqCst)
    }

    /// Returns the number of searches that have completed and found recent events.
    pub fn searches(&self) -> u64 {
        self.progress.searches.load(Ordering::SeqCst)
    }

    /// Runs a takeover, which may interrupt a search.
    pub fn during_takeover(&self, take_over: impl FnOnce()) {
        self.progress.takeover_phase.fetch_add(1, Ordering::SeqCst);
        take_over();
        self.progress.takeover_phase.fetch_add(1, Ordering::SeqCst);
    }

    /// Stops the readers, and returns the number of events that the subscriber has received.
    pub fn stop(mut self) -> u64 {
        self.progress.is_stopped.store(true, Ordering::SeqCst);
        self.threads.drain(..).for_each(|thread| thread.join().expect("the reader does not fail"));
        self.progress.delivered.load(Ordering::SeqCst)
    }
}

impl Drop for Readers {
    fn drop(&mut self) {
        self.progress.is_stopped.store(true, Ordering::SeqCst);
    }
}

fn subscribe(address: &str, topic: &str, progress: &Progress) {
    let mut subscriber = Subscriber::new(address, Subscription::new(topic).start(Start::Earliest)).unwrap();
    let mut previous = None;
    while !progress.is_stopped.load(Ordering::SeqCst) {
        match subscriber.next_within(Duration::from_millis(100)).unwrap() {
            Some(Delivery::Event(event)) => {
                assert!(event.offset > previous, "offset {:?} was delivered after {previous:?}", event.offset);
                previous = event.offset;
                progress.delivered.fetch_add(1, Ordering::SeqCst);
            }
            Some(notice) => panic!("the subscriber may have missed events: {notice:?}"),
            None => {}
        }
    }
}

fn search(address: &str, topic: &str, progress: &Progress) {
    while !progress.is_stopped.load(Ordering::SeqCst) {
        let phase = progress.takeover_phase.load(Ordering::SeqCst);
        let mut command = Command::new(binaries::engine());
        command.args(["search", topic, "--since", "2s", "--where", "severity <= info", "--count", "--json"]);
        let output = command.args(["--address", address]).output().unwrap();
        if output.status.success() {
            let row: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
            progress.searches.fetch_add((row["count"].as_u64() > Some(0)).into(), Ordering::SeqCst);
        } else {
            let is_excused = phase % 2 == 1 || phase != progress.takeover_phase.load(Ordering::SeqCst);
            assert!(is_excused, "a search failed: {}", String::from_utf8_lossy(&output.stderr));
        }
        sleep(Duration::from_millis(500));
    }
}
