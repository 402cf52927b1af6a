//! Loom models of parking. Published work is either seen before the runner blocks, or wakes the runner.
//!
//! The eventfd is modeled as a counter behind a lock, with no timeout, so loom reports a lost wakeup as a deadlock.
//! Inputs use Relaxed accesses, so only the fences provide ordering.

use std::sync::Arc;

use loom::sync::atomic::{AtomicU64, Ordering::Relaxed};
use loom::sync::{Condvar, Mutex};
use loom::thread;

use super::waker::Parked;

#[derive(Default)]
struct Runner {
    parked: Parked,
    descriptor: Mutex<u64>,
    written: Condvar,
    inputs: [AtomicU64; 2],
}

impl Runner {
    /// Publishes an input and wakes the runner.
    fn publish(&self, input: usize) {
        self.inputs[input].store(1, Relaxed);
        if self.parked.must_be_woken() {
            *self.descriptor.lock().unwrap() += 1;
            self.written.notify_one();
        }
    }

    fn published(&self) -> u64 {
        self.inputs.iter().map(|input| input.load(Relaxed)).sum()
    }

    /// Runs until all `expected` inputs have arrived, blocking whenever there is no new input.
    fn run(&self, expected: u64) {
        loop {
            let seen = self.published();
            if seen == expected {
                return;
            }
            self.parked.set();
            if self.published() == seen {
                let mut count = self.descriptor.lock().unwrap();
                while *count == 0 {
                    count = self.written.wait(count).unwrap();
                }
            }
            self.parked.clear();
            *self.descriptor.lock().unwrap() = 0;
        }
    }
}

fn model(producers: usize, preemptions: usize) {
    let mut builder = loom::model::Builder::new();
    builder.preemption_bound.get_or_insert(preemptions);
    builder.check(move || {
        let runner = Arc::new(Runner::default());
        let threads: Vec<_> = (0..producers)
            .map(|input| {
                let runner = runner.clone();
                thread::spawn(move || runner.publish(input))
            })
            .collect();
        runner.run(producers as u64);
        threads.into_iter().for_each(|thread| thread.join().unwrap());
    });
}

#[test]
fn a_wakeup_is_never_lost() {
    model(1, 5);
}

/// When two producers publish, the second may skip the wakeup because the first is already sending one. The model
/// allows two preemptions, so that each producer can be paused between publishing and checking the flag.
#[test]
fn one_wakeup_covers_both_producers() {
    model(2, 2);
}
