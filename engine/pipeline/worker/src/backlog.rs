//! A bounded queue of items waiting to be retried. Each item either has a deadline or waits behind an earlier item with
//! the same key.

use eventstream_core::runtime::clock::Nanos;

use super::deadlines::Deadlines;
use super::key_index::{KeyIndex, NONE};

/// A handle to an item's slot. The slot stays reserved during retries, until [`end`](Backlog::end) is called.
#[must_use = "dropping this handle leaks its backlog slot"]
#[derive(Debug)]
pub(super) struct BacklogSlot(u32);

/// A node in the linked list of items that share a key.
#[derive(Clone, Copy)]
struct Link {
    key: Option<u32>,
    /// The next item with the same key.
    next: u32,
    /// The last item with the same key. Only valid in the first item.
    last: u32,
    /// The backlog's round when the item was added.
    round: u32,
}

/// A preallocated retry queue that finds the next due item in logarithmic time.
pub(super) struct Backlog<T> {
    /// The items, indexed by slot. `None` if the slot is free or its item is being retried.
    waiting: Box<[Option<T>]>,
    links: Box<[Link]>,
    free: Vec<u32>,
    /// Deadlines of the items that are not waiting behind another item.
    deadlines: Deadlines,
    /// The first item for each key.
    heads: KeyIndex,
    round: u32,
    /// The number of items from earlier rounds.
    older: usize,
}

impl<T> Backlog<T> {
    pub(super) fn new(capacity: usize) -> Self {
        Self {
            waiting: (0..capacity).map(|_| None).collect(),
            links: vec![Link { key: None, next: NONE, last: NONE, round: 0 }; capacity].into(),
            free: (0..capacity as u32).rev().collect(),
            deadlines: Deadlines::new(capacity),
            heads: KeyIndex::new(capacity),
            round: 0,
            older: 0,
        }
    }

    /// Returns the number of items that are waiting or being retried.
    pub(super) fn len(&self) -> usize {
        self.waiting.len() - self.free.len()
    }

    /// Starts a round, which lasts until the current items have completed.
    pub(super) fn start_round(&mut self) {
        (self.round, self.older) = (self.round.wrapping_add(1), self.len());
    }

    pub(super) fn is_round_over(&self) -> bool {
        self.older == 0
    }

    pub(super) fn is_full(&self) -> bool {
        self.free.is_empty()
    }

    /// Returns whether any item has a key.
    #[inline]
    pub(super) fn has_keys(&self) -> bool {
        !self.heads.is_empty()
    }

    pub(super) fn has_key(&self, key: u32) -> bool {
        self.heads.find(key).is_some()
    }

    /// Returns the earliest deadline, or [`Nanos::MAX`] if there is none.
    #[inline]
    pub(super) fn next_due_ns(&self) -> Nanos {
        self.deadlines.first_ns()
    }

    /// Adds an item after all others with the same key. If the backlog is full, the item is returned to the caller. An
    /// item that is queued behind another becomes due when the earlier item completes.
    pub(super) fn push(&mut self, key: Option<u32>, item: T, due_ns: Nanos) -> Result<(), T> {
        let Some(place) = self.free.pop() else { return Err(item) };
        self.waiting[place as usize] = Some(item);
        self.links[place as usize] = Link { key, next: NONE, last: place, round: self.round };
        match key.and_then(|key| self.heads.find(key)) {
            Some(first) => {
                let before = std::mem::replace(&mut self.links[first as usize].last, place);
                self.links[before as usize].next = place;
            }
            None => {
                if let Some(key) = key {
                    self.heads.insert(key, place);
                }
                self.deadlines.insert(place, due_ns);
            }
        }
        Ok(())
    }

    /// Takes the next item that is due at `now`.
    pub(super) fn take_due(&mut self, now: Nanos) -> Option<(BacklogSlot, T)> {
        if now < self.next_due_ns() { None } else { self.take_next() }
    }

    /// Takes the item with the earliest deadline, even if it is not due yet.
    pub(super) fn take_next(&mut self) -> Option<(BacklogSlot, T)> {
        let place = self.deadlines.pop()?;
        Some((BacklogSlot(place), self.waiting[place as usize].take()?))
    }

    /// Reschedules an item, keeping it ahead of later items with the same key.
    pub(super) fn put_back(&mut self, place: BacklogSlot, item: T, due_ns: Nanos) {
        self.waiting[place.0 as usize] = Some(item);
        self.deadlines.insert(place.0, due_ns);
    }

    /// Frees a completed item's slot, and makes the next item with the same key due immediately.
    pub(super) fn end(&mut self, BacklogSlot(place): BacklogSlot, now: Nanos) {
        let Link { key, next, last, round } = self.links[place as usize];
        self.older -= usize::from(round != self.round);
        if let Some(key) = key {
            self.heads.remove(place);
            if next != NONE {
                self.heads.insert(key, next);
                self.links[next as usize].last = last;
                self.deadlines.insert(next, now);
            }
        }
        self.free.push(place); // never reallocates: the capacity is the number of slots
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_slot_stays_reserved_until_its_item_completes() {
        let mut backlog = Backlog::new(2);
        let pushed = [('a', 10), ('b', 5), ('c', 1)].map(|(item, due)| backlog.push(None, item, due));
        assert_eq!(pushed, [Ok(()), Ok(()), Err('c')]);
        assert!(backlog.take_due(4).is_none());
        let (place, item) = backlog.take_due(5).unwrap();
        assert_eq!((item, backlog.len(), backlog.is_full()), ('b', 2, true));
        backlog.put_back(place, 'b', 20);
        let (place, item) = backlog.take_next().unwrap();
        assert_eq!((item, backlog.next_due_ns()), ('a', 20));
        backlog.end(place, 10);
        assert_eq!((backlog.len(), backlog.push(None, 'd', 30)), (1, Ok(())));
        let order: Vec<char> = std::iter::from_fn(|| backlog.take_next()).map(|(_, item)| item).collect();
        assert_eq!((order.as_slice(), backlog.next_due_ns()), (['b', 'd'].as_slice(), Nanos::MAX));
    }

    #[test]
    fn retries_due_at_the_same_time_keep_their_order() {
        let mut backlog = Backlog::new(64);
        for number in 0..64 {
            backlog.push(None, number, 7).unwrap();
        }
        let order: Vec<i32> = std::iter::from_fn(|| backlog.take_due(7)).map(|(_, item)| item).collect();
        assert_eq!(order, (0..64).collect::<Vec<_>>());
    }

    #[derive(Clone, Debug)]
    enum Step {
        Push(Option<u32>, Nanos),
        /// Takes the next item, and either completes it or reschedules it for the given time.
        Try(Option<Nanos>),
    }

    fn steps() -> impl Strategy<Value = Vec<Step>> {
        let push = (proptest::option::of(0_u32..3), 0_u64..8).prop_map(|(key, due)| Step::Push(key, due));
        let attempt = proptest::option::of(0_u64..8).prop_map(Step::Try);
        proptest::collection::vec(prop_oneof![push, attempt], 0..150)
    }

    /// An item in the reference model, as its number, key, deadline and the step at which it was scheduled. An item
    /// that is queued behind another has no deadline or step.
    type Modelled = (u32, Option<u32>, Option<(Nanos, usize)>);

    proptest! {
        #[test]
        fn keys_stay_ordered_and_do_not_block_each_other(steps in steps()) {
            let mut backlog = Backlog::new(12);
            let mut model: Vec<Modelled> = Vec::new();
            for (step, number) in steps.into_iter().zip(0_u32..) {
                let at = number as usize;
                match step {
                    Step::Push(key, due) if model.len() < 12 => {
                        let behind = key.is_some() && model.iter().any(|other| other.1 == key);
                        model.push((number, key, (!behind).then_some((due, at))));
                        prop_assert_eq!(backlog.push(key, number, due), Ok(()));
                    }
                    Step::Push(key, due) => prop_assert_eq!(backlog.push(key, number, due), Err(number)),
                    Step::Try(again) => {
                        let next = (0..model.len()).filter(|at| model[*at].2.is_some()).min_by_key(|at| model[*at].2);
                        let taken = backlog.take_next();
                        prop_assert_eq!(taken.as_ref().map(|taken| taken.1), next.map(|next| model[next].0));
                        let (Some((place, item)), Some(next)) = (taken, next) else { continue };
                        if let Some(due) = again {
                            backlog.put_back(place, item, due);
                            model[next].2 = Some((due, at));
                        } else {
                            backlog.end(place, 3);
                            let (_, key, _) = model.remove(next);
                            let follower = model.iter_mut().find(|other| key.is_some() && other.1 == key);
                            follower.into_iter().for_each(|follower| follower.2 = Some((3, at)));
                        }
                    }
                }
                prop_assert_eq!(backlog.len(), model.len());
                let keys = [0, 1, 2].map(|key| model.iter().any(|other| other.1 == Some(key)));
                prop_assert_eq!([0, 1, 2].map(|key| backlog.has_key(key)), keys);
                prop_assert_eq!(backlog.has_keys(), keys.contains(&true));
            }
        }
    }
}
