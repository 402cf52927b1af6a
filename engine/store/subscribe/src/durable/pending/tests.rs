//! Tests `PendingDeliveries` against a naive model, which keeps one map of record states and one of members.

mod rules;

use std::collections::BTreeMap;

use fastrand::Rng;

use super::*;
use crate::link::ConnectionKey;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RecordState {
    Waiting,
    With { key: Key, turn: u64, due: Option<Nanos> },
    ToDeadLetter,
    Ended,
}

#[derive(Clone, Copy, Debug)]
struct Record {
    is: RecordState,
    deliveries: u8,
    attempts: u8,
}

#[derive(Clone, Copy, Debug)]
struct MemberModel {
    most: usize,
    wait: Option<Nanos>,
    attempts_max: Option<u8>,
    /// The sequence number of the latest delivery that the member has acknowledged.
    done_turn: u64,
    works: bool,
    is_late: bool,
}

/// The kind of consumer that a run simulates.
#[derive(Clone, Copy, Debug)]
struct Rules {
    is_group: bool,
    by_topic: bool,
    /// Whether the consumer's filter matches every other record, instead of random ones.
    matches_alternately: bool,
    /// The upper bound of a member's `max_in_flight`.
    in_flight_max: u32,
}

struct Fixture {
    rules: Rules,
    pending: PendingDeliveries,
    random: Rng,
    now: Nanos,
    turn: u64,
    records: BTreeMap<u64, Record>,
    members: BTreeMap<Key, MemberModel>,
    joined: ConnectionKey,
    /// The member that last received each topic. Cleared whenever a member joins, leaves, times out or recovers.
    owners: HashMap<u64, Key>,
    dead: Vec<u64>,
    reassigned: usize,
}

const TOPICS: u64 = 7;
const RECORDS: u64 = 200;

fn topic(offset: u64) -> u64 {
    offset * 31 % TOPICS
}

fn sorted_undone(pending: &PendingDeliveries) -> Vec<(u64, u8)> {
    let mut undone = Vec::from_iter(pending.undone());
    undone.sort_unstable();
    undone
}

impl Fixture {
    fn new(rules: Rules, seed: u64) -> Self {
        Self {
            rules,
            pending: PendingDeliveries::new(rules.by_topic, 0, []),
            random: Rng::with_seed(seed),
            now: 0,
            turn: 0,
            records: BTreeMap::new(),
            members: BTreeMap::new(),
            joined: 0,
            owners: HashMap::new(),
            dead: Vec::new(),
            reassigned: 0,
        }
    }

    fn join(&mut self) {
        if !self.rules.is_group && !self.members.is_empty() {
            return;
        }
        self.joined += 1;
        let (key, most) = ((self.joined, 1), 1 + self.random.u32(..self.rules.in_flight_max));
        let wait = self.rules.is_group.then(|| 5 + self.random.u64(..20));
        let attempts_max = self.rules.is_group.then(|| 2 + self.random.u8(..3));
        self.pending.join(Member::new(key, most, wait, attempts_max));
        let most = most as usize;
        self.members.insert(key, MemberModel { most, wait, attempts_max, done_turn: 0, works: false, is_late: false });
        self.owners.clear();
    }

    fn others_work(&self, key: Key) -> bool {
        self.members.iter().any(|(other, known)| *other != key && known.works)
    }

    fn take_back(&mut self, offset: u64, key: Key, is_attempt: bool) {
        let record = self.records.get_mut(&offset).unwrap();
        record.attempts -= u8::from(!is_attempt);
        let is_over = is_attempt && self.members[&key].attempts_max.is_some_and(|most| record.attempts >= most);
        record.is = if is_over { RecordState::ToDeadLetter } else { RecordState::Waiting };
    }

    /// Returns the records that a member holds, in delivery order.
    fn held_by(&self, key: Key) -> Vec<(u64, u64)> {
        let its = |(offset, record): (&u64, &Record)| match record.is {
            RecordState::With { key: its, turn, .. } if its == key => Some((turn, *offset)),
            _ => None,
        };
        let mut held: Vec<(u64, u64)> = self.records.iter().filter_map(its).collect();
        held.sort_unstable();
        held
    }

    /// Returns the records that a member received after the last one that it acknowledged.
    fn unseen(&self, key: Key) -> Vec<(u64, u64)> {
        let done_turn = self.members[&key].done_turn;
        self.held_by(key).into_iter().filter(|(turn, _)| *turn > done_turn).collect()
    }

    fn leave(&mut self) {
        let Some(key) = self.any_member() else { return };
        let has_healthy_member = self.members[&key].works || self.others_work(key);
        let working_on = self.unseen(key).first().map(|(turn, _)| *turn);
        for (turn, offset) in self.held_by(key) {
            self.take_back(offset, key, !has_healthy_member || working_on.is_none_or(|working_on| turn <= working_on));
        }
        self.members.remove(&key);
        self.pending.leave(key);
        self.owners.clear();
    }

    fn any_member(&mut self) -> Option<Key> {
        let count = self.members.len() as u64;
        let index = if count == 0 { return None } else { self.random.u64(..count) };
        self.members.keys().nth(index as usize).copied()
    }

    fn next_over(&self) -> Option<(Nanos, u64, Key)> {
        let due = |(offset, record): (&u64, &Record)| match record.is {
            RecordState::With { key, due: Some(due), .. } if due <= self.now => Some((due, *offset, key)),
            _ => None,
        };
        self.records.iter().filter_map(due).min()
    }

    fn expire(&mut self) {
        self.now += self.random.u64(..8);
        assert_eq!(self.pending.expire(self.now), self.next_over().is_some());
        while let Some((_, offset, key)) = self.next_over() {
            let (unseen, others_work) = (self.unseen(key), self.others_work(key));
            let has_healthy_member = self.members[&key].works || others_work;
            let is_seen = unseen.iter().all(|(_, unseen)| *unseen != offset);
            // A record that is queued behind an older one has only been waiting, so it has not failed.
            let is_waiting = has_healthy_member && !is_seen && unseen[0].1 != offset;
            if !is_waiting {
                self.take_back(offset, key, true);
            }
            if is_seen {
                continue;
            }
            let known = self.members.get_mut(&key).unwrap();
            known.works &= is_waiting;
            known.is_late |= !is_waiting || others_work;
            if has_healthy_member {
                self.reassign(key, &unseen[1..]);
            }
            self.owners.clear();
        }
    }

    fn reassign(&mut self, key: Key, waiting: &[(u64, u64)]) {
        let (others_work, wait) = (self.others_work(key), self.members[&key].wait);
        self.reassigned += if others_work { waiting.len() } else { 0 };
        for (_, offset) in waiting {
            if others_work {
                self.take_back(*offset, key, false);
            } else if let RecordState::With { due, .. } = &mut self.records.get_mut(offset).unwrap().is {
                *due = wait.map(|wait| self.now + wait);
            }
        }
    }

    fn is_given(&mut self, offset: u64, given: Option<Given>) {
        let Some(Given { member, delivery }) = given else { return };
        let key = self.pending.members()[member].key;
        let known = self.members[&key];
        self.turn += 1;
        let record = self.records.get_mut(&offset).unwrap();
        assert_eq!(record.is, RecordState::Waiting, "record {offset} was also delivered to {key:?}");
        (record.deliveries, record.attempts) = (record.deliveries + 1, record.attempts + 1);
        assert_eq!(delivery, record.deliveries);
        record.is = RecordState::With { key, turn: self.turn, due: known.wait.map(|wait| self.now + wait) };
        assert!(self.held_by(key).len() <= known.most, "{key:?} exceeds its max_in_flight");
        assert!(
            !known.is_late || !self.others_work(key),
            "{key:?} received a record although it timed out and others are healthy"
        );
        if self.rules.by_topic {
            let its = topic(offset);
            let is_before = |(other, record): (&u64, &Record)| {
                topic(*other) == its && record.is != RecordState::Ended && *other < offset
            };
            assert!(!self.records.iter().any(is_before), "record {offset} overtook an earlier record of its topic");
            assert_eq!(*self.owners.entry(its).or_insert(key), key, "topic {its} moved to another member");
        }
    }

    /// Delivers records as the delivery agent does: redeliveries first, then new records.
    fn give(&mut self) {
        let mut from = 0;
        while let Some(offset) = self.pending.next_ready(from) {
            from = offset + 1;
            let given = self.pending.give(offset, topic(offset), self.now);
            self.is_given(offset, given);
        }
        let mut budget = 1 + self.random.u32(..2 * self.rules.in_flight_max);
        while budget > 0 && self.pending.may_read() && self.pending.next() < RECORDS {
            budget -= 1;
            let offset = self.pending.next();
            if if self.rules.matches_alternately { offset % 2 == 1 } else { self.random.u64(..4) == 0 } {
                // This record does not match the consumer's filter.
                self.pending.set_next(offset + 1);
                continue;
            }
            self.records.insert(offset, Record { is: RecordState::Waiting, deliveries: 0, attempts: 0 });
            let given = self.pending.add_record(offset, topic(offset), self.now);
            self.is_given(offset, given);
        }
    }

    /// Makes a random member acknowledge some of its records. The member also acknowledges the oldest delivered record,
    /// which it may no longer hold.
    fn done(&mut self) {
        let Some(key) = self.any_member() else { return };
        let mut done: Vec<u64> = self.held_by(key).into_iter().map(|(_, offset)| offset).collect();
        done.retain(|_| self.random.u64(..3) == 0);
        let open = self.records.iter().find(|(_, record)| record.is != RecordState::Ended && record.deliveries > 0);
        done.extend(open.map(|(offset, _)| *offset).filter(|offset| !done.contains(offset)));
        for offset in &done {
            let record = self.records.get_mut(offset).unwrap();
            if let RecordState::With { key: holder, turn, .. } = record.is
                && holder == key
            {
                let known = self.members.get_mut(&key).unwrap();
                known.done_turn = known.done_turn.max(turn);
            }
            record.is = RecordState::Ended;
            assert!(self.pending.done(key, *offset));
            assert!(!self.pending.done(key, *offset), "a second ack must be ignored");
        }
        if !done.is_empty() {
            self.pending.acknowledged(key, self.now);
            let known = self.members.get_mut(&key).unwrap();
            let was_working = std::mem::replace(&mut known.works, true);
            let was_late = std::mem::replace(&mut known.is_late, false);
            let late: Vec<Key> =
                self.members.iter().filter(|(_, other)| other.is_late && !other.works).map(|(key, _)| *key).collect();
            late.into_iter().filter(|_| !was_working).for_each(|late| self.reassign(late, &self.unseen(late)));
            if was_late || !was_working {
                self.owners.clear();
            }
        }
        // A record that was never delivered cannot be acknowledged.
        let never = self.records.iter().find(|(_, record)| record.is == RecordState::Waiting && record.deliveries == 0);
        assert!(never.is_none_or(|(offset, _)| !self.pending.done(key, *offset)));
    }

    fn dead_letter(&mut self) {
        while let Some(offset) = self.pending.next_to_dead_letter() {
            assert_eq!(self.records[&offset].is, RecordState::ToDeadLetter);
            self.pending.mark_dead_lettering(offset);
            assert!(
                self.pending.position() <= offset,
                "the position must not pass a record before its dead letter is durable"
            );
            self.pending.end(offset);
            self.records.get_mut(&offset).unwrap().is = RecordState::Ended;
            self.dead.push(offset);
        }
    }

    /// Simulates a restart from the saved state.
    fn restart(&mut self) {
        let undone: Vec<(u64, u8)> = self.pending.undone().collect();
        self.pending = PendingDeliveries::new(self.rules.by_topic, self.pending.next(), undone);
        self.members.clear();
        self.owners.clear();
        self.turn = 0;
        for record in self.records.values_mut().filter(|record| record.is != RecordState::Ended) {
            record.is = RecordState::Waiting;
            record.attempts = record.attempts.max(record.deliveries.min(1));
            record.deliveries = record.attempts;
        }
    }

    fn check(&self) {
        let undone = self.records.iter().filter(|(_, record)| record.is != RecordState::Ended);
        let undone: Vec<(u64, u8)> =
            undone.map(|(offset, record)| (*offset, record.attempts.max(record.deliveries.min(1)))).collect();
        assert_eq!(sorted_undone(&self.pending), undone);
        assert!(self.records.iter().all(|(offset, it)| self.pending.is_open(*offset) == (it.is != RecordState::Ended)));
        let due = |record: &Record| if let RecordState::With { due, .. } = record.is { due } else { None };
        assert_eq!(self.pending.next_due(), self.records.values().filter_map(due).min());
        assert_eq!(self.pending.position(), undone.first().map_or(self.pending.next(), |(offset, _)| *offset));
        let given = self.records.values().filter(|record| matches!(record.is, RecordState::With { .. })).count();
        assert_eq!(self.pending.in_flight(), given as u64);
    }

    fn run(&mut self) {
        for _ in 0..400 {
            match self.random.u64(..20) {
                0..2 => self.join(),
                2 => self.leave(),
                3 if self.random.u64(..4) == 0 => self.restart(),
                3..6 => self.expire(),
                6..10 => self.done(),
                10 => self.dead_letter(),
                _ => self.give(),
            }
            self.check();
        }
        // Finally, a single member joins and acknowledges everything.
        while !self.members.is_empty() {
            self.leave();
        }
        self.dead_letter();
        self.rules.is_group = false;
        self.join();
        for _ in 0..10 * RECORDS {
            if self.pending.position() == RECORDS {
                break;
            }
            self.give();
            self.done();
            self.check();
        }
        assert_eq!(
            (self.pending.next(), self.pending.position()),
            (RECORDS, RECORDS),
            "some records were never completed"
        );
        assert!(self.records.values().all(|record| record.is == RecordState::Ended));
        assert!(self.pending.chains.is_empty() && self.pending.timers.is_empty() && self.pending.unread == 0);
    }
}

#[test]
fn every_record_completes_and_has_at_most_one_holder() {
    let (mut dead, mut reassigned) = (0, 0);
    for seed in 1..=40u64 {
        for (is_group, by_topic) in [(false, false), (true, false), (true, true)] {
            // The larger limit lets one cycle's deliveries exceed a range.
            let in_flight_max = if seed % 4 < 3 || by_topic { 6 } else { 100 };
            let matches_alternately = seed % 3 == 0;
            let mut fixture = Fixture::new(Rules { is_group, by_topic, matches_alternately, in_flight_max }, seed);
            fixture.run();
            assert!(is_group || fixture.dead.is_empty());
            dead += fixture.dead.len();
            reassigned += fixture.reassigned;
        }
    }
    assert!(
        dead > 50 && reassigned > 50,
        "the runs exercised too few failures: {dead} dead letters, {reassigned} reassigned"
    );
}
