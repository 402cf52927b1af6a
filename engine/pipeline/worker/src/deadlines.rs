//! A priority queue of deadlines for a fixed number of items.
//!
//! This is a preallocated, indexed binary heap. Entries refer to items by number, so the items never move, and the heap
//! tracks each item's position so that any entry can be removed.

use eventstream_core::runtime::clock::Nanos;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Entry {
    due_ns: Nanos,
    /// Breaks ties between equal deadlines in insertion order.
    sequence: u64,
    number: u32,
}

/// Deadlines for items numbered `0..capacity`. Each item has at most one deadline.
pub(super) struct Deadlines {
    /// A binary min-heap.
    heap: Vec<Entry>,
    /// Heap positions, indexed by item number. Unspecified for items that are not in the heap.
    positions: Box<[u32]>,
    next_sequence: u64,
}

impl Deadlines {
    pub(super) fn new(capacity: usize) -> Self {
        Self { heap: Vec::with_capacity(capacity), positions: vec![0; capacity].into(), next_sequence: 0 }
    }

    /// Returns the earliest deadline, or [`Nanos::MAX`] if there is none.
    #[inline]
    pub(super) fn first_ns(&self) -> Nanos {
        self.heap.first().map_or(Nanos::MAX, |entry| entry.due_ns)
    }

    /// Returns the item with the earliest deadline.
    pub(super) fn first(&self) -> Option<u32> {
        self.heap.first().map(|entry| entry.number)
    }

    pub(super) fn insert(&mut self, number: u32, due_ns: Nanos) {
        debug_assert!(self.heap.len() < self.heap.capacity(), "there are more deadlines than items");
        self.heap.push(Entry { due_ns, sequence: self.next_sequence, number });
        self.next_sequence += 1;
        let last = self.heap.len() - 1;
        self.record_position(last);
        self.sift_up(last);
    }

    /// Removes and returns the item with the earliest deadline, even if it is not due yet.
    pub(super) fn pop(&mut self) -> Option<u32> {
        let first = self.first()?;
        self.remove(first);
        Some(first)
    }

    /// Removes an item, which must be in the heap.
    pub(super) fn remove(&mut self, number: u32) {
        let at = self.positions[number as usize] as usize;
        let last = self.heap.len() - 1;
        debug_assert!(self.heap[at].number == number, "{number} has no deadline");
        self.heap.swap(at, last);
        self.heap.pop();
        if at < last {
            // The entry that was moved here may need to sift up or down.
            self.record_position(at);
            self.sift_up(at);
            self.sift_down(at);
        }
    }

    fn record_position(&mut self, at: usize) {
        self.positions[self.heap[at].number as usize] = at as u32;
    }

    fn swap(&mut self, one: usize, other: usize) {
        self.heap.swap(one, other);
        self.record_position(one);
        self.record_position(other);
    }

    fn sift_up(&mut self, mut at: usize) {
        while at > 0 {
            let parent = (at - 1) / 2;
            if self.heap[parent] < self.heap[at] {
                break;
            }
            self.swap(parent, at);
            at = parent;
        }
    }

    fn sift_down(&mut self, mut at: usize) {
        loop {
            let children = 2 * at + 1..(2 * at + 3).min(self.heap.len());
            let Some(least) = children.min_by_key(|child| self.heap[*child]) else { break };
            if self.heap[at] < self.heap[least] {
                break;
            }
            self.swap(at, least);
            at = least;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Clone, Debug)]
    enum Step {
        Insert(Nanos),
        Pop,
        /// Removes the nth remaining item, in order of item number.
        Remove(usize),
    }

    fn steps() -> impl proptest::strategy::Strategy<Value = Vec<Step>> {
        use proptest::prelude::*;
        // Use a small range of times, so that there are many ties.
        let step = prop_oneof![
            3 => (0_u64..8).prop_map(Step::Insert),
            1 => Just(Step::Pop),
            1 => any::<usize>().prop_map(Step::Remove),
        ];
        proptest::collection::vec(step, 0..200)
    }

    proptest::proptest! {
        #[test]
        fn order_matches_a_sorted_list(steps in steps()) {
            let mut deadlines = Deadlines::new(steps.len());
            // Item numbers increase with each insertion, so sorting breaks ties in insertion order.
            let mut model: Vec<(Nanos, u32)> = Vec::new();
            for (number, step) in (0..).zip(steps) {
                match step {
                    Step::Insert(due) => {
                        deadlines.insert(number, due);
                        model.push((due, number));
                    }
                    Step::Pop => {
                        let expected = (!model.is_empty()).then(|| model.remove(0).1);
                        proptest::prop_assert_eq!(deadlines.pop(), expected);
                    }
                    Step::Remove(_) if model.is_empty() => {}
                    Step::Remove(which) => {
                        model.sort_by_key(|(_, number)| *number);
                        let (_, number) = model.remove(which % model.len());
                        deadlines.remove(number);
                    }
                }
                model.sort();
                proptest::prop_assert_eq!(deadlines.first(), model.first().map(|first| first.1));
                proptest::prop_assert_eq!(deadlines.first_ns(), model.first().map_or(Nanos::MAX, |first| first.0));
            }
        }
    }
}
