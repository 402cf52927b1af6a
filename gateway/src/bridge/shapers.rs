//! A reader's shaper threads. Any of them takes the next job, so even a single topic is shaped in parallel.
//!
//! - **Threads**: one starts when a job finds all others busy. They finish their jobs and exit when the reader does.
//! - **Overload**: the reader waits while every core has a job. Further jobs would only fall out of the cache.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Condvar, Mutex};
use std::time::{Duration, Instant};

use eventstream_client::EventRef;
use eventstream_record::filter::watch::FieldWatch;

use super::spawn;
use crate::config;
use crate::heap::wait_for_work;
use crate::item::Unshaped;
use crate::shape::Shaper;
use crate::status::Status;
use crate::sync::lock;

/// With this many threads, the engine's delivery is the limit.
const THREADS_MAX: usize = 8;

#[derive(Default)]
struct Queue {
    /// The number and the chunks of each waiting job.
    jobs: VecDeque<(u64, Vec<Unshaped>)>,
    unfinished_count: usize,
    /// The watches of all threads, combined.
    watches: Vec<FieldWatch>,
    is_closed: bool,
}

#[derive(Default)]
struct Pool {
    queue: Mutex<Queue>,
    has_job: Condvar,
    has_capacity: Condvar,
}

pub struct Shapers<'a> {
    config: &'a config::Bridge,
    status: Arc<Status>,
    /// The reader's own shaper, whose tables the others share.
    local: Shaper,
    pool: Arc<Pool>,
    job_count: u64,
    thread_count: usize,
    threads_max: usize,
}

impl<'a> Shapers<'a> {
    /// Returns `None` if the bridge needs no shaping.
    pub fn new(config: &'a config::Bridge, status: Arc<Status>) -> Option<Self> {
        let local = Shaper::new(config)?;
        let pool = Arc::<Pool>::default();
        lock(&pool.queue).watches.extend(local.watches().cloned());
        let threads_max = std::thread::available_parallelism().map_or(1, usize::from).min(THREADS_MAX);
        Some(Self { config, status, local, pool, job_count: 0, thread_count: 0, threads_max })
    }

    pub fn submit(&mut self, chunks: Vec<Unshaped>) -> Result<(), String> {
        if self.thread_count < self.threads_max && lock(&self.pool.queue).unfinished_count >= self.thread_count {
            self.start_thread()?;
        }
        let mut queue = lock(&self.pool.queue);
        queue.jobs.push_back((self.job_count, chunks));
        queue.unfinished_count += 1;
        self.job_count += 1;
        drop(queue);
        self.pool.has_job.notify_one();
        let is_full = |queue: &mut Queue| queue.unfinished_count >= self.threads_max;
        drop(self.pool.has_capacity.wait_while(lock(&self.pool.queue), is_full));
        Ok(())
    }

    fn start_thread(&mut self) -> Result<(), String> {
        let shaper = self.local.fork(self.config).expect("the bridge needs shaping");
        let pool = self.pool.clone();
        let status = self.status.clone();
        match spawn("shaper", move || serve(shaper, &pool, &status)) {
            Ok(_) => self.thread_count += 1,
            Err(error) if self.thread_count == 0 => return Err(error),
            // With fewer threads, the work only takes longer.
            Err(_) => self.threads_max = self.thread_count,
        }
        Ok(())
    }

    /// Returns the first route that `is_wanted`, of those that an event gets in the next job.
    pub fn find_route(&mut self, event: EventRef<'_>, is_wanted: impl Fn(&str) -> bool) -> Option<String> {
        self.local.start_job(self.job_count);
        let route = self.local.find_route(event, is_wanted);
        self.status.dns_failures.fetch_add(self.local.take_dns_failure_count(), Ordering::Relaxed);
        route
    }

    /// Returns the fields in file rules that no event has had.
    pub fn unseen_fields(&self, now: Instant) -> Vec<String> {
        lock(&self.pool.queue).watches.iter().flat_map(|watch| watch.overdue(now)).collect()
    }
}

impl Drop for Shapers<'_> {
    fn drop(&mut self) {
        lock(&self.pool.queue).is_closed = true;
        self.pool.has_job.notify_all();
    }
}

fn serve(mut shaper: Shaper, Pool { queue, has_job, has_capacity }: &Pool, status: &Status) {
    let is_idle = |queue: &mut Queue| queue.jobs.is_empty() && !queue.is_closed;
    let next_job = || wait_for_work(has_job, lock(queue), Duration::MAX, is_idle).jobs.pop_front();
    let mut has_panicked = false;
    while let Some((job, chunks)) = next_job() {
        shaper.start_job(job);
        // A dropped chunk stops its writer, and so the bridge. No writer may be left waiting for a later one.
        let work = || chunks.into_iter().for_each(|chunk| shape(&mut shaper, chunk, status));
        has_panicked = has_panicked || catch_unwind(AssertUnwindSafe(work)).is_err();
        shaper.finish_job();
        let mut queue = lock(queue);
        queue.unfinished_count -= 1;
        queue.watches.iter_mut().zip(shaper.watches()).for_each(|(all, own)| all.merge(own));
        drop(queue);
        has_capacity.notify_one();
    }
}

fn shape(shaper: &mut Shaper, chunk: Unshaped, status: &Status) {
    let results = shaper.apply(chunk.events());
    status.dns_failures.fetch_add(shaper.take_dns_failure_count(), Ordering::Relaxed);
    let other_count = results.iter().filter(|shaped| shaped.is_over_value_limit).count();
    status.over_value_limit.fetch_add(other_count as u64, Ordering::Relaxed);
    let discarded_count = results.iter().filter(|shaped| shaped.is_discarded).count();
    status.discarded.fetch_add(discarded_count as u64, Ordering::Relaxed);
    let emptied_count = results.iter().filter(|shaped| shaped.is_emptied).count();
    status.emptied.fetch_add(emptied_count as u64, Ordering::Relaxed);
    let growth_bytes = (results.payload_bytes() as u64).wrapping_sub(chunk.payload_bytes() as u64);
    status.held_bytes.fetch_add(growth_bytes, Ordering::Relaxed);
    chunk.complete(results);
}
