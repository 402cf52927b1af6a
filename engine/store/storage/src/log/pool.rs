//! Runs jobs on several threads, and returns them in the order in which they were submitted.
//!
//! - **Threads**: they inherit the CPUs, the priority and the privileges of the thread that starts them, and exit soon
//!   after the pool is dropped. Without threads, a job runs when it is submitted.
//! - **Overload**: the caller submits jobs only while the pool is not [full](Pool::is_full).

use std::collections::VecDeque;
use std::sync::Mutex;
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
    /// The lock is never taken. It only lets the owner of a pool be `Sync`.
    results: Mutex<Receiver<J>>,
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
        self.start_threads_on(name, if count > 1 { count } else { 0 }, &[]);
    }

    /// Starts up to `count` threads. Unless `cpus` is empty, they run on these.
    pub fn start_threads_on(&mut self, name: &str, count: usize, cpus: &[u32]) {
        for cpus in std::iter::repeat_n(cpus.to_vec(), count) {
            let ((jobs, waiting), (finished, results), mut worker) = (channel(), channel(), self.local.fork());
            let serve = move || {
                if !cpus.is_empty() {
                    // The control thread uses the same CPUs, and warns if this fails.
                    let _ = eventstream_core::runtime::confine(&cpus);
                }
                for mut job in waiting {
                    worker.run(&mut job);
                    if finished.send(job).is_err() {
                        return;
                    }
                }
            };
            // With fewer threads, the work only takes longer.
            if std::thread::Builder::new().name(name.to_owned()).spawn(serve).is_ok() {
                self.threads.push(Thread { jobs, results: Mutex::new(results) });
            }
        }
    }

    pub fn thread_count(&self) -> usize {
        self.threads.len()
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
            Submitted::Running(thread) => {
                let results = self.threads[thread].results.get_mut().ok();
                results.and_then(|results| results.recv().ok()).expect("a worker thread has panicked")
            }
        })
    }
}
