//! Publishers that send again what was not acknowledged, through whichever node answers.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{JoinHandle, sleep, spawn};
use std::time::{Duration, Instant};

use eventstream_tests::engine_process::Engine;
use eventstream_tests::publisher::{Acknowledged, Publisher};

/// Without a single acknowledgement.
const PATIENCE: Duration = Duration::from_secs(30);

/// One for each port, which it begins with. All send the same events.
pub struct Senders {
    stop: Arc<AtomicBool>,
    running: Vec<(Acknowledged, JoinHandle<Publisher>)>,
}

impl Senders {
    /// Each ends after `limit` events.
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
                unreachable!("it goes round")
            });
            (acknowledged, thread)
        };
        let running = (0..ports.len()).map(publish).collect();
        Self { stop, running }
    }

    /// Waits until each of them has some hundred more events acknowledged.
    pub fn wait_until_heard(&self, engine: &Engine) {
        let counts: Vec<usize> = self.running.iter().map(|(acknowledged, _)| acknowledged.count()).collect();
        let has_moved = |(sender, before): (usize, &usize)| self.running[sender].0.count() > before + 500;
        engine.wait_until("acknowledged events", |_| counts.iter().enumerate().all(has_moved));
    }

    /// Waits until the slowest of them has this many events acknowledged.
    pub fn wait_for(&self, count: usize) {
        let slowest = || self.running.iter().map(|(acknowledged, _)| acknowledged.count()).min().unwrap_or_default();
        let mut last = (slowest(), Instant::now());
        while last.0 < count {
            sleep(Duration::from_millis(20));
            let now = slowest();
            if now > last.0 {
                last = (now, Instant::now());
            }
            assert!(last.1.elapsed() < PATIENCE, "no event is acknowledged any more: {now} of {count}");
        }
    }

    /// Ends them, and gives the ids of all events, which are acknowledged.
    pub fn finish(self) -> Vec<u64> {
        self.stop.store(true, Ordering::Relaxed);
        self.wait()
    }

    /// The same once all have reached their limit.
    pub fn wait(self) -> Vec<u64> {
        self.running
            .into_iter()
            .flat_map(|(_, thread)| thread.join().expect("it ends").ids().collect::<Vec<_>>())
            .collect()
    }
}
