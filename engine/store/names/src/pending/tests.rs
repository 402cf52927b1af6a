//! Tests the invariants of `PendingDeliveries` under random operations. [`rules`] has a test for each rule, and
//! [`workers`] simulates whole groups.

mod rules;
mod workers;

use fastrand::Rng;

use super::*;

const TOPICS: u64 = 7;
const RECORDS: u64 = 200;

fn topic(offset: u64) -> u64 {
    offset * 31 % TOPICS
}

fn sorted_undone(pending: &PendingDeliveries) -> Vec<(u64, u8)> {
    pending.saved().records().map(|(offset, run)| (offset, run.attempt)).collect()
}

fn restored(by_topic: bool, next: u64, open: impl IntoIterator<Item = (u64, Run)>) -> PendingDeliveries {
    let open = open.into_iter().collect();
    PendingDeliveries::restored(by_topic, &SavedPosition { open, ..SavedPosition::at(1, next) })
}

fn note_progress(pending: &mut PendingDeliveries, key: Key, now: Nanos) {
    pending.note_progress(key, pending.members().finished(key), now);
}

fn leave(pending: &mut PendingDeliveries, key: Key) {
    pending.blame(key);
    pending.remove_member(key);
}

/// Returns the offsets of the records that a member holds.
fn held_by(member: &Seat) -> Vec<u64> {
    member.ranges.deliveries().map(|it| it.offset).chain(member.held.values().copied()).collect()
}

/// A consumer, and the facts about its records that can be observed from outside.
struct Observed {
    pending: PendingDeliveries,
    /// The records that were read and have not completed, each with its number of deliveries.
    open: BTreeMap<u64, u8>,
    /// The records whose last delivery ended in a retry, each with its member.
    retried: BTreeMap<u64, Key>,
    dead: Vec<u64>,
}

impl Observed {
    fn new(by_topic: bool) -> Self {
        Self { pending: restored(by_topic, 0, []), open: BTreeMap::new(), retried: BTreeMap::new(), dead: Vec::new() }
    }

    /// Delivers records as the delivery agent does: first those that wait, and then the new ones that `match_filter`.
    fn deliver(&mut self, now: Nanos, mut match_filter: impl FnMut() -> bool) -> Vec<(u64, Key)> {
        let mut all = Vec::new();
        while let Some(offset) = self.pending.next_unread() {
            assert_eq!(self.pending.give(offset, topic(offset), now), None);
        }
        let mut from = 0;
        while let Some(offset) = self.pending.next_ready(from) {
            from = offset + 1;
            let given = self.pending.give(offset, topic(offset), now);
            all.extend(given.map(|given| self.check_delivery(offset, given)));
        }
        while self.pending.may_read() && self.pending.next() < RECORDS {
            let offset = self.pending.next();
            self.pending.set_next(offset + 1);
            if match_filter() {
                self.open.insert(offset, 0);
                let given = self.pending.add_record(offset, topic(offset), now);
                all.extend(given.map(|given| self.check_delivery(offset, given)));
            }
        }
        all
    }

    fn check_delivery(&mut self, offset: u64, Given { member, delivery }: Given) -> (u64, Key) {
        let members = self.pending.members();
        let count = self.open.get_mut(&offset).expect("a completed record is not delivered");
        *count += 1;
        self.retried.remove(&offset);
        assert_eq!(delivery, *count);
        assert!(!members[member].is_late || members.iter().all(|it| it.is_late), "a healthy member was skipped");
        let overtakes = self.open.range(..offset).any(|(other, _)| topic(*other) == topic(offset));
        assert!(!self.pending.by_topic || !overtakes, "record {offset} overtook an earlier one of its topic");
        (offset, members[member].key)
    }

    fn done(&mut self, key: Key, offset: u64, now: Nanos) {
        let counts = self.open.get(&offset).is_some_and(|count| *count > 0) && self.retried.get(&offset) != Some(&key);
        assert_eq!(self.pending.done(key, offset), counts, "record {offset}");
        self.open.retain(|other, _| *other != offset || !counts);
        note_progress(&mut self.pending, key, now);
    }

    fn dead_letter(&mut self) {
        while let Some(offset) = self.pending.next_to_dead_letter() {
            self.pending.mark_dead_lettering(offset);
            assert!(self.pending.position() <= offset, "the position must wait until the dead letter is durable");
            assert!(self.pending.end_dead_lettered(offset) && self.open.remove(&offset).is_some());
            self.dead.push(offset);
        }
    }

    /// Simulates a restart from the saved state.
    fn restart(&mut self) {
        let saved = self.pending.saved();
        self.pending = PendingDeliveries::restored(self.pending.by_topic, &saved);
        self.retried.clear();
        assert_eq!(self.pending.saved(), saved);
        self.open = self.pending.open.iter().map(|(offset, open)| (*offset, open.deliveries)).collect();
    }

    fn check(&self) {
        let undone = sorted_undone(&self.pending).into_iter().map(|(offset, count)| (offset, count > 0));
        assert!(undone.eq(self.open.iter().map(|(offset, count)| (*offset, *count > 0))));
        assert_eq!(self.pending.position(), self.open.keys().next().copied().unwrap_or(self.pending.next()));
        let held = BTreeSet::from_iter(self.pending.members().iter().flat_map(held_by));
        assert_eq!(self.pending.members().in_flight(), held.len() as u64, "a record has two holders");
        for member in self.pending.members().iter() {
            assert!(member.held_count() <= member.max_in_flight as usize);
            assert!(member.isolated.is_none_or(|offset| held_by(member) == [offset]), "a suspect is not alone");
            assert!(member.held_count() == 0 || member.ack_wait.is_none() || self.pending.next_due().is_some());
        }
    }

    fn is_complete(&self) -> bool {
        let PendingDeliveries { chains, timers, delayed, suspects, unread, .. } = &self.pending;
        let is_complete = self.pending.position() == RECORDS;
        assert!(!is_complete || chains.len() + timers.len() + delayed.len() + suspects.len() + unread == 0);
        is_complete
    }
}

/// Applies 400 random operations, and then lets one member acknowledge everything. Returns the number of dead letters.
fn run(seed: u64, is_group: bool, by_topic: bool) -> usize {
    let mut random = Rng::with_seed(seed);
    let mut consumer = Observed::new(by_topic);
    // The larger limit lets one cycle's deliveries exceed a range.
    let in_flight_max = if seed % 4 < 3 { 6 } else { 100 };
    for now in 0..400 {
        let member = random.choice(consumer.pending.members().iter()).map(|member| (member.key, held_by(member)));
        let (key, held) = member.unwrap_or_default();
        // A member may respond to any record, even one that it no longer holds.
        let offset = random.choice(held).filter(|_| random.u8(..8) > 0).unwrap_or_else(|| random.u64(..RECORDS));
        match random.u8(..24) {
            0..2 if is_group || consumer.pending.members().is_empty() => {
                let ack_wait = is_group.then(|| random.u64(5..40));
                let max_deliveries = Some(random.u8(..5)).filter(|most| is_group && *most > 0);
                consumer.pending.join(Seat::new((now, 1), random.u32(1..=in_flight_max), ack_wait, max_deliveries));
            }
            2 => leave(&mut consumer.pending, key),
            3 if random.u8(..4) == 0 => consumer.restart(),
            3 => consumer.pending.recall(),
            4..7 => _ = consumer.pending.expire(now),
            7..13 => consumer.done(key, offset, now),
            13 => consumer.pending.working(key, offset, now),
            14 => {
                let is_retried = consumer.pending.retry(key, offset, now + random.u64(..50));
                consumer.retried.extend(is_retried.then_some((offset, key)));
            }
            15 => consumer.pending.release_delayed(now),
            16 => consumer.dead_letter(),
            _ => _ = consumer.deliver(now, || random.u8(..4) > 0),
        }
        consumer.check();
    }
    Vec::from_iter(consumer.pending.members().iter().map(|it| it.key))
        .into_iter()
        .for_each(|it| leave(&mut consumer.pending, it));
    consumer.dead_letter();
    consumer.pending.release_delayed(u64::MAX);
    let key = (1_000, 1);
    consumer.pending.join(Seat::new(key, 5, Some(10), Some(5)));
    for _ in 0..=2 * RECORDS {
        consumer.deliver(400, || true).into_iter().for_each(|(offset, _)| consumer.done(key, offset, 400));
    }
    assert!(consumer.is_complete() && consumer.open.is_empty(), "seed {seed}: {:?} are left", consumer.open);
    consumer.dead.len()
}

#[test]
fn every_record_completes_and_has_at_most_one_holder() {
    assert!((1..=40).all(|seed| run(seed, false, false) == 0), "only groups have a delivery limit");
    let dead_count: usize = (1..=40).map(|seed| run(seed, true, false) + run(seed, true, true)).sum();
    assert!(dead_count > 50, "the runs exercised too few failures: {dead_count} dead letters");
}
