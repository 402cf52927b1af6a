//! Publishers that resend unacknowledged events through any available node.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{JoinHandle, sleep, spawn};
use std::time::{Duration, Instant};

use eventstream_tests::engine_process::Engine;
use eventstream_tests::publisher::{Acknowledged, Publisher};

/// Maximum time to wait for the next ack.
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// A group of publishers that all send the same events. There is one publisher per port, and each tries its own port
/// first.
pub struct Senders {
    stop: Arc<AtomicBool>,
    running: Vec<(Acknowledged, JoinHandle<Publisher>)>,
}

impl Senders {
    /// Starts the publishers. Each stops after `limit` events.
    pub fn start(ports: Vec<u16>, limit: u64) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let publish = |number: usize| {
            let (ports, stop) = (ports.clone(), stop.clone());
            let mut publisher = Publisher::new(1, number as u64, &["orders/a", "orders/b/c"]).limited(limit);
            let acknowledged = publisher.acknowledged();
            let thread = spawn(move || {
                for port in ports.iter().cycle().skip(number) {
                    if publisher.publish(*port, &stop) {
                        return publisher;
                    }
                    sleep(Duration::from_millis(10));
                }
                unreachable!("the iterator is infinite")
            });
            (acknowledged, thread)
        };
        let running = (0..ports.len()).map(publish).collect();
        Self { stop, running }
    }

    /// Waits until each publisher has received several hundred more acks.
    pub fn wait_for_more_acks(&self, engine: &Engine) {
        let counts: Vec<usize> = self.running.iter().map(|(acknowledged, _)| acknowledged.count()).collect();
        let has_moved = |(sender, before): (usize, &usize)| self.running[sender].0.count() > before + 500;
        engine.wait_until("acknowledged events", |_| counts.iter().enumerate().all(has_moved));
    }

    /// Waits until every publisher has received `count` acks.
    pub fn wait_for(&self, count: usize) {
        let slowest = || self.running.iter().map(|(acknowledged, _)| acknowledged.count()).min().unwrap_or_default();
        let mut last = (slowest(), Instant::now());
        while last.0 < count {
            sleep(Duration::from_millis(20));
            let now = slowest();
            if now > last.0 {
                last = (now, Instant::now());
            }
            assert!(last.1.elapsed() < WAIT_TIMEOUT, "acks have stalled at {now} of {count}");
        }
    }

    /// Stops the publishers and returns the IDs of all events sent. Every one of these events has been acknowledged.
    pub fn finish(self) -> Vec<u64> {
        self.stop.store(true, Ordering::Relaxed);
        self.wait()
    }

    /// Waits for the publishers to finish, and returns the IDs of all events.
    pub fn wait(self) -> Vec<u64> {
        self.running
            .into_iter()
            .flat_map(|(_, thread)| thread.join().expect("the publisher does not panic").ids().collect::<Vec<_>>())
            .collect()
    }
}
