//! Simulates groups of slow, concurrent and batching workers, with one bad record or none. Time advances in ticks.

use std::collections::VecDeque;

use super::*;

const ACK_WAIT: Nanos = 32;
/// The longest job. A backlog of a few of them exceeds [`ACK_WAIT`], but a single one does not.
const JOB_TICKS_MAX: Nanos = ACK_WAIT * 3 / 4;

/// A worker's reaction to the bad record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    None,
    Crash,
    /// The whole process hangs, until its supervisor restarts it.
    Hang,
    /// The worker continues without a response.
    Ignore,
    Retry,
}

struct Worker {
    key: Key,
    max_in_flight: u32,
    thread_count: usize,
    /// Whether it acknowledges at intervals and has no delivery limit, like a bridge. It rejects the bad record.
    batches: bool,
    job_ticks_max: Nanos,
    received: VecDeque<u64>,
    /// The records in progress, each with the time at which it is finished.
    jobs: Vec<(u64, Nanos)>,
    unacknowledged: Vec<u64>,
    /// The time at which a worker that is down connects again.
    starts_at: Option<Nanos>,
}

struct Group {
    consumer: Observed,
    random: Rng,
    fault: Fault,
    bad: u64,
    max_deliveries: u8,
    /// The connections that have crashed or stalled.
    failed: BTreeSet<Key>,
    now: Nanos,
}

impl Group {
    fn step(&mut self, worker: &mut Worker) {
        let now = self.now;
        if worker.starts_at.take_if(|at| *at <= now).is_some() {
            leave(&mut self.consumer.pending, worker.key);
            worker.key.0 += 1;
            (worker.received, worker.jobs) = Default::default();
            let max_deliveries = (!worker.batches).then_some(self.max_deliveries);
            self.consumer.pending.join(Seat::new(worker.key, worker.max_in_flight, Some(ACK_WAIT), max_deliveries));
        }
        if worker.starts_at.is_some() {
            return;
        }
        let is_bad = |offset| self.fault != Fault::None && offset == self.bad;
        let finished = Vec::from_iter(worker.jobs.extract_if(.., |(_, at)| *at <= now).map(|(offset, _)| offset));
        let meets_bad = finished.iter().copied().any(is_bad);
        worker.unacknowledged.extend(finished.into_iter().filter(|offset| !is_bad(*offset)));
        if !worker.batches || now.is_multiple_of(ACK_WAIT / 8) {
            worker.unacknowledged.drain(..).for_each(|offset| self.consumer.done(worker.key, offset, now));
        }
        if meets_bad {
            self.fail(worker);
        }
        while worker.jobs.len() < worker.thread_count
            && let Some(offset) = worker.received.pop_front()
        {
            worker.jobs.push((offset, now + self.random.u64(1..=worker.job_ticks_max)));
        }
    }

    fn fail(&mut self, worker: &mut Worker) {
        let pending = &mut self.consumer.pending;
        match self.fault {
            _ if worker.batches => _ = pending.reject(worker.key, self.bad),
            Fault::Retry => _ = pending.retry(worker.key, self.bad, self.now + 10),
            Fault::None | Fault::Ignore => return,
            Fault::Crash | Fault::Hang => {
                if self.fault == Fault::Crash {
                    leave(pending, worker.key);
                }
                worker.starts_at = Some(self.now + self.random.u64(1..ACK_WAIT * 3 / 2));
                self.failed.insert(worker.key);
                return;
            }
        }
        note_progress(pending, worker.key, self.now);
    }
}

fn run(seed: u64, fault: Fault) {
    let mut random = Rng::with_seed(seed);
    let mut workers = Vec::from_iter((0..random.u32(1..=4)).map(|number| Worker {
        key: (0, number),
        max_in_flight: [1, 10, 1024][random.usize(..3)],
        thread_count: [1, 1, 8][random.usize(..3)],
        batches: random.u8(..6) == 0,
        job_ticks_max: [1, JOB_TICKS_MAX][random.usize(..2)],
        received: VecDeque::new(),
        jobs: Vec::new(),
        unacknowledged: Vec::new(),
        starts_at: Some(random.u64(..3)),
    }));
    let consumer = Observed::new(seed.is_multiple_of(4));
    let bad = random.u64(..RECORDS);
    let max_deliveries = if fault == Fault::Hang { 5 } else { random.u8(2..=5) };
    let mut group = Group { consumer, random, fault, bad, max_deliveries, failed: BTreeSet::new(), now: 0 };
    let mut holders = BTreeMap::new();
    while !group.consumer.is_complete() {
        assert!(group.now < 100 * ACK_WAIT + RECORDS * JOB_TICKS_MAX, "seed {seed}, {fault:?}: the group is stuck");
        workers.iter_mut().for_each(|worker| group.step(worker));
        group.consumer.pending.expire(group.now);
        // The time that a worker spends on a record which it ignores can add up to a stall.
        let late = group.consumer.pending.members().iter().filter(|member| member.is_late && fault == Fault::Ignore);
        group.failed.extend(late.map(|member| member.key));
        group.consumer.pending.release_delayed(group.now);
        group.consumer.dead_letter();
        for (offset, key) in group.consumer.deliver(group.now, || true) {
            workers[key.1 as usize].received.push_back(offset);
            let is_justified = |previous| (offset == bad && fault != Fault::None) || group.failed.contains(&previous);
            assert!(
                holders.insert(offset, key).is_none_or(is_justified),
                "seed {seed}, {fault:?}: {offset} is repeated"
            );
        }
        if group.now.is_multiple_of(16) {
            group.consumer.check();
        }
        group.now += 1;
    }
    assert_eq!(group.consumer.dead, Vec::from_iter((fault != Fault::None).then_some(bad)), "seed {seed}, {fault:?}");
}

#[test]
fn one_bad_record_is_the_only_dead_letter_and_healthy_members_repeat_nothing() {
    let seed_count = std::env::var("SEEDS").map_or(40, |count| count.parse().unwrap());
    for fault in [Fault::None, Fault::Crash, Fault::Hang, Fault::Ignore, Fault::Retry] {
        (0..seed_count).for_each(|seed| run(seed, fault));
    }
}
