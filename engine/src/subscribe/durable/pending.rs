//! The records of one consumer that are not done: which member has which, and who gets the next.
//!
//! - **Thread**: the delivery agent's. Nothing here reads a clock or a disk: times and offsets come from outside.
//! - **In**: offsets as they are read, members that come and go, what they acknowledge. **Out**: which member gets which record.
//! - **Overload**: a member has at most `max_in_flight` records, and nothing is read while no member has room.
//! - **Invariant**: every record before `next` is done or open. One member at most has an open record, from its delivery until it is
//!   done, its wait is over or the member has gone.

mod in_order;
mod member;
mod timeouts;

use std::collections::{BTreeSet, HashMap};
use std::hash::{BuildHasher, Hasher};

use crate::runtime::clock::Nanos;
use in_order::InOrder;
pub use member::{Key, Member};

/// Records read ahead for members that are busy with earlier ones of the same topics.
const HELD_MAX: usize = 8_192;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// To be given.
    Ready,
    /// To be given once those of its topic before it have ended.
    Held,
    Given {
        to: Key,
        /// The place in the order in which records were given.
        turn: u64,
        due: Option<Nanos>,
    },
    /// To be dead-lettered.
    Condemned,
    /// Handed over to the dead letter queue, and not durable there yet.
    Leaving,
}

#[derive(Clone, Copy, Debug)]
struct Open {
    state: State,
    /// How often it was sent.
    deliveries: u8,
    /// Deliveries that failed, and the one that is under way.
    attempts: u8,
    /// The member that had it before.
    last: Option<Key>,
    /// Where topics are kept together; `None` until it has been read in this run.
    topic: Option<u64>,
}

/// A record goes to the member with this index, for the `delivery`-th time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Given {
    pub member: usize,
    pub delivery: u8,
}

pub struct PendingDeliveries {
    by_topic: bool,
    /// What is read next.
    next: u64,
    open: InOrder<u64, Open>,
    ready: BTreeSet<u64>,
    condemned: BTreeSet<u64>,
    timers: InOrder<(Nanos, u64), ()>,
    /// Open records of each topic, in order; only the first may be given.
    chains: HashMap<u64, BTreeSet<u64>>,
    /// Open records whose topic is not known yet.
    unread: usize,
    members: Vec<Member>,
    /// Members that acknowledge what they get.
    acknowledging: usize,
    /// Index of the member that is next.
    next_member: usize,
    /// Counts deliveries.
    turn: u64,
    hasher: std::hash::RandomState,
}

impl PendingDeliveries {
    /// `undone`: records before `next` that are not done, each with its failed attempts.
    pub fn new(by_topic: bool, next: u64, undone: impl IntoIterator<Item = (u64, u8)>) -> Self {
        let mut open = InOrder::new();
        for (offset, attempts) in undone {
            open.insert(offset, Open { state: State::Ready, deliveries: attempts, attempts, last: None, topic: None });
        }
        Self {
            by_topic,
            next,
            ready: open.range(0).map(|(offset, _)| offset).collect(),
            condemned: BTreeSet::new(),
            timers: InOrder::new(),
            chains: HashMap::new(),
            unread: open.len(),
            open,
            members: Vec::new(),
            acknowledging: 0,
            next_member: 0,
            turn: 0,
            hasher: std::hash::RandomState::new(),
        }
    }

    pub fn next(&self) -> u64 {
        self.next
    }

    /// Everything before was read, whether it was for these members or not.
    pub fn set_next(&mut self, next: u64) {
        self.next = self.next.max(next);
    }

    /// The first that is not done.
    pub fn position(&self) -> u64 {
        self.open.first().map_or(self.next, |(offset, _)| offset)
    }

    /// Records before `next` that are not done, each with its attempts: 0 only if it was never sent.
    pub fn undone(&self) -> impl Iterator<Item = (u64, u8)> {
        self.open.range(0).map(|(offset, open)| (offset, open.attempts.max(open.deliveries.min(1))))
    }

    pub fn in_flight(&self) -> u64 {
        self.members.iter().map(|member| member.held.len() as u64).sum()
    }

    pub fn members(&self) -> &[Member] {
        &self.members
    }

    pub fn members_mut(&mut self) -> &mut [Member] {
        &mut self.members
    }

    /// Members that have timed out and acknowledged nothing since.
    pub fn late_members(&self) -> usize {
        self.members.iter().filter(|member| member.is_late).count()
    }

    fn index_of(&self, key: Key) -> Option<usize> {
        self.members.iter().position(|member| member.key == key)
    }

    pub fn join(&mut self, member: Member) {
        self.members.push(member);
    }

    /// What the member has not done goes to the others. As with a [timeout](timeouts), what has only waited is not counted.
    pub fn leave(&mut self, key: Key) {
        let Some(index) = self.index_of(key) else { return };
        let member = &self.members[index];
        let is_judged = member.acknowledges || self.others_acknowledge(index);
        let working_on = member.working_on().filter(|_| is_judged).unwrap_or(u64::MAX);
        let held: Vec<(u64, u64)> = member.held.range(0).map(|(turn, offset)| (turn, *offset)).collect();
        held.into_iter().for_each(|(turn, offset)| self.take_back(offset, turn <= working_on));
        self.acknowledging -= usize::from(self.members.remove(index).acknowledges);
    }

    /// A record that a member had is to be given again. `is_attempt`: that delivery has failed.
    fn take_back(&mut self, offset: u64, is_attempt: bool) {
        let Some(open) = self.open.get_mut(offset) else { return };
        let State::Given { to, turn, due } = open.state else { return };
        (open.state, open.last) = (State::Ready, Some(to));
        if !is_attempt {
            open.attempts = open.attempts.saturating_sub(1);
        }
        let attempts = open.attempts;
        due.map(|due| self.timers.remove((due, offset)));
        let Some(member) = self.members.iter_mut().find(|member| member.key == to) else { return };
        member.held.remove(turn);
        if is_attempt && member.max_deliveries.is_some_and(|most| attempts >= most) {
            open.state = State::Condemned;
            self.condemned.insert(offset);
        } else {
            self.ready.insert(offset);
        }
    }

    /// A record that was given is done, whichever member says so. False: it is not open, or was never given.
    pub fn done(&mut self, key: Key, offset: u64) -> bool {
        let Some(open) = self.open.get(offset).copied().filter(|open| open.deliveries > 0) else { return false };
        self.open.remove(offset);
        self.note_seen(key, open.state);
        self.ended(offset, &open);
        true
    }

    /// A member has answered for a record that it has: it has looked at all that it got before.
    fn note_seen(&mut self, key: Key, state: State) {
        if let State::Given { to, turn, .. } = state
            && let Some(member) = self.members.iter_mut().find(|member| member.key == key && key == to)
        {
            member.seen = member.seen.max(turn + 1);
        }
    }

    /// A member cannot do a record: it is to be dead-lettered, whatever its attempts. False: another member has it, or it has ended.
    pub fn reject(&mut self, key: Key, offset: u64) -> bool {
        let Some(Open { state, last, .. }) = self.open.get(offset).copied() else { return false };
        match state {
            State::Given { to, .. } if to == key => {
                self.note_seen(key, state);
                self.take_back(offset, false);
            }
            State::Ready if last == Some(key) => {}
            _ => return false,
        }
        self.ready.remove(&offset);
        self.condemned.insert(offset);
        if let Some(open) = self.open.get_mut(offset) {
            open.state = State::Condemned;
        }
        true
    }

    pub fn is_open(&self, offset: u64) -> bool {
        self.open.get(offset).is_some()
    }

    /// A record that had left as a dead letter is to be given again.
    pub fn reopen(&mut self, offset: u64) {
        if offset < self.next && self.open.get(offset).is_none() {
            let open = Open { state: State::Ready, deliveries: 1, attempts: 0, last: None, topic: None };
            self.open.insert(offset, open);
            self.unread += 1;
            self.ready.insert(offset);
        }
    }

    /// A record does not wait for any member any more.
    pub fn end(&mut self, offset: u64) -> bool {
        let ended = self.open.remove(offset);
        ended.inspect(|open| self.ended(offset, open)).is_some()
    }

    /// A record is not open any more.
    fn ended(&mut self, offset: u64, open: &Open) {
        self.unread -= usize::from(open.topic.is_none());
        match open.state {
            State::Ready => _ = self.ready.remove(&offset),
            State::Condemned => _ = self.condemned.remove(&offset),
            State::Given { to, turn, due } => {
                due.map(|due| self.timers.remove((due, offset)));
                if let Some(member) = self.members.iter_mut().find(|member| member.key == to) {
                    member.held.remove(turn);
                }
            }
            State::Held | State::Leaving => {}
        }
        if self.by_topic
            && let Some(topic) = open.topic
        {
            self.unchain(topic, offset);
        }
    }

    fn unchain(&mut self, topic: u64, offset: u64) {
        let Some(chain) = self.chains.get_mut(&topic) else { return };
        chain.remove(&offset);
        let Some(first) = chain.first().copied() else {
            self.chains.remove(&topic);
            return;
        };
        if let Some(open) = self.open.get_mut(first).filter(|open| open.state == State::Held) {
            open.state = State::Ready;
            self.ready.insert(first);
        }
    }

    /// Ends all that was open from `from` on, before `until`.
    pub fn lose(&mut self, from: u64, until: u64) {
        let lost: Vec<u64> =
            self.open.range(from).map(|(offset, _)| offset).take_while(|offset| *offset < until).collect();
        lost.into_iter().for_each(|offset| _ = self.end(offset));
    }

    /// False: it has timed out and others work, so it gets nothing until it acknowledges something.
    fn may_get(&self, index: usize) -> bool {
        !self.members[index].is_late || !self.others_acknowledge(index)
    }

    fn takes_one(&self, index: usize) -> bool {
        self.members[index].has_room() && self.may_get(index)
    }

    pub fn has_room(&self) -> bool {
        (0..self.members.len()).any(|index| self.takes_one(index))
    }

    /// Whether another record is to be read behind the last one.
    pub fn may_read(&self) -> bool {
        let is_next =
            if self.by_topic { self.unread == 0 && self.open.len() < self.most() } else { self.ready.is_empty() };
        is_next && self.has_room()
    }

    fn most(&self) -> usize {
        let given: usize = self.members.iter().map(|member| member.max_in_flight as usize).sum();
        given.min(self.in_flight() as usize + HELD_MAX)
    }

    /// Whether records wait to be given.
    pub fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    /// The first record from `from` on that waits to be given, and may be.
    pub fn next_ready(&self, from: u64) -> Option<u64> {
        if !self.has_room() {
            return None;
        }
        let fits = |offset: &&u64| match self.open.get(**offset).and_then(|open| open.topic) {
            Some(topic) if self.by_topic => self.takes_one(self.member_of(topic)),
            _ => true,
        };
        self.ready.range(from..).find(fits).copied()
    }

    /// The member that has a topic: the one that goes with it best (highest random weight, Thaler and Ravishankar 1998), so that
    /// another that comes or goes moves no topics but its own. A member that gets nothing has none.
    fn member_of(&self, topic: u64) -> usize {
        let weight = |index: &usize| {
            let key = self.members[*index].key;
            let mut hasher = self.hasher.build_hasher();
            hasher.write_u64(topic);
            hasher.write_u64(key.0);
            hasher.write_u32(key.1);
            (self.may_get(*index), hasher.finish(), key)
        };
        (0..self.members.len()).max_by_key(weight).unwrap_or_default()
    }

    /// The next member in turn with room; one that has had the record already only if no other has any.
    fn member_in_turn(&self, last: Option<Key>) -> Option<usize> {
        let count = self.members.len();
        let in_turn = (0..count).map(|step| (self.next_member + step) % count);
        let mut with_room = in_turn.filter(|index| self.takes_one(*index));
        let is_another = |index: &usize| Some(self.members[*index].key) != last;
        let first = with_room.next()?;
        Some(if is_another(&first) { first } else { with_room.find(is_another).unwrap_or(first) })
    }

    /// A number for a topic. Only consumers that keep topics together tell them apart.
    pub fn number_of(&self, topic: &[u8]) -> u64 {
        if self.by_topic { self.hasher.hash_one(topic) } else { 0 }
    }

    /// A record that was read for the first time. `topic`: a number for its topic. `None`: it waits.
    pub fn take_in(&mut self, offset: u64, topic: u64, now: Nanos) -> Option<Given> {
        self.set_next(offset + 1);
        let open = Open { state: State::Ready, deliveries: 0, attempts: 0, last: None, topic: None };
        // Nearly always: it goes to a member at once, and never waits among those that are ready.
        if !self.by_topic
            && let Some(index) = self.member_in_turn(None)
        {
            return Some(self.assign(offset, Open { topic: Some(topic), ..open }, index, now));
        }
        self.open.insert(offset, open);
        self.unread += 1;
        self.ready.insert(offset);
        self.give(offset, topic, now)
    }

    /// Gives a record that is ready, if a member has room for it.
    pub fn give(&mut self, offset: u64, topic: u64, now: Nanos) -> Option<Given> {
        let open = self.open.get_mut(offset).filter(|open| open.state == State::Ready)?;
        let last = open.last;
        if open.topic.is_none() {
            open.topic = Some(topic);
            self.unread -= 1;
            if self.by_topic {
                let chain = self.chains.entry(topic).or_default();
                chain.insert(offset);
                if chain.first() != Some(&offset) {
                    open.state = State::Held;
                    self.ready.remove(&offset);
                    return None;
                }
            }
        }
        let index = if self.by_topic {
            Some(self.member_of(topic)).filter(|index| *index < self.members.len() && self.takes_one(*index))
        } else {
            self.member_in_turn(last)
        }?;
        let open = *self.open.get(offset)?;
        self.ready.remove(&offset);
        Some(self.assign(offset, open, index, now))
    }

    /// Gives a record to the member with this index, which has room for it.
    fn assign(&mut self, offset: u64, open: Open, index: usize, now: Nanos) -> Given {
        self.next_member = index + 1;
        self.turn += 1;
        let (turn, member) = (self.turn, &mut self.members[index]);
        member.held.insert(turn, offset);
        let (to, due) = (member.key, member.ack_wait.map(|wait| now + wait));
        let state = State::Given { to, turn, due };
        let (deliveries, attempts) = (open.deliveries.saturating_add(1), open.attempts.saturating_add(1));
        self.open.insert(offset, Open { state, deliveries, attempts, ..open });
        due.into_iter().for_each(|due| self.timers.insert((due, offset), ()));
        Given { member: index, delivery: deliveries }
    }

    /// The next one to be dead-lettered.
    pub fn next_condemned(&self) -> Option<u64> {
        self.condemned.first().copied()
    }

    /// It has been handed over: it is [ended](Self::end) when it is in the dead letter queue.
    pub fn leaves(&mut self, offset: u64) {
        if let Some(open) = self.open.get_mut(offset).filter(|_| self.condemned.remove(&offset)) {
            open.state = State::Leaving;
        }
    }
}

#[cfg(test)]
mod tests;
