//! Runs jobs on several threads, and returns them in the order in which they were submitted.
//!
//! - **Threads**: they inherit the CPUs, the priority and the privileges of the thread that starts them, and exit soon
//!   after the pool is dropped. Without threads, a job runs when it is submitted.
//! - **Overload**: the caller submits jobs only while the pool is not [full](Pool::is_full).

use std::collections::VecDeque;
use std::sync::mpsc::{Receiver, Sender, channel};

/// One job that runs and one that waits, so that a thread stays busy while its result is consumed.
const JOBS_PER_THREAD: usize = 2;

pub(super) trait Worker: Send + Sized + 'static {
    type Job: Send;

    /// Returns a worker for another thread.
    fn fork(&self) -> Self;

    fn run(&mut self, job: &mut Self::Job);
}

enum Submitted<J> {
    Done(J),
    /// The index of the thread that has the job.
    Running(usize),
}

struct Thread<J> {
    jobs: Sender<J>,
    results: Receiver<J>,
}

pub(super) struct Pool<W: Worker> {
    /// The worker of the calling thread.
    pub local: W,
    threads: Vec<Thread<W::Job>>,
    submitted: VecDeque<Submitted<W::Job>>,
    next_thread: usize,
}

impl<W: Worker> Pool<W> {
    pub fn new(local: W) -> Self {
        Self { local, threads: Vec::new(), submitted: VecDeque::new(), next_thread: 0 }
    }

    /// Starts up to `count` threads, unless that is only one.
    pub fn start_threads(&mut self, name: &str, count: usize) {
        for _ in (0..count).filter(|_| count > 1) {
            let ((jobs, waiting), (finished, results), mut worker) = (channel(), channel(), self.local.fork());
            let serve = move || {
                for mut job in waiting {
                    worker.run(&mut job);
                    if finished.send(job).is_err() {
                        return;
                    }
                }
            };
            // With fewer threads, the work only takes longer.
            if std::thread::Builder::new().name(name.to_owned()).spawn(serve).is_ok() {
                self.threads.push(Thread { jobs, results });
            }
        }
    }

    pub fn has_threads(&self) -> bool {
        !self.threads.is_empty()
    }

    pub fn is_full(&self) -> bool {
        self.submitted.len() >= (JOBS_PER_THREAD * self.threads.len()).max(1)
    }

    pub fn submit(&mut self, mut job: W::Job) {
        let Some(thread) = self.threads.get(self.next_thread) else {
            self.local.run(&mut job);
            return self.submitted.push_back(Submitted::Done(job));
        };
        // If the thread has panicked, `take` notices it.
        let _ = thread.jobs.send(job);
        self.submitted.push_back(Submitted::Running(self.next_thread));
        self.next_thread = (self.next_thread + 1) % self.threads.len();
    }

    /// Waits for the oldest job, if there is one.
    pub fn take(&mut self) -> Option<W::Job> {
        Some(match self.submitted.pop_front()? {
            Submitted::Done(job) => job,
            Submitted::Running(thread) => self.threads[thread].results.recv().expect("a worker thread has panicked"),
        })
    }
}
