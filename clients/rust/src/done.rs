//! Events that a subscription is done with, and of which the engine may not have heard.
//!
//! Each event that comes is looked for here, and each that is done is added, so both are made cheap: an event from behind the last one
//! done is none of them, and a hash with a random key stands for epoch, offset and topic, which tells streams apart.

use std::collections::{HashSet, VecDeque};
use std::hash::{BuildHasher as _, BuildHasherDefault, Hasher, RandomState};

use crate::types::Event;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Name(u64);

#[derive(Debug, Default)]
pub(crate) struct DoneEvents {
    /// The first `indexed` of `order`. The others are entered only when an event is redelivered, which is rare.
    names: HashSet<Name, BuildHasherDefault<AsItIs>>,
    indexed: usize,
    order: VecDeque<Name>,
    /// The highest epoch and offset that was ever added.
    last: (u32, u64),
    key: RandomState,
}

impl DoneEvents {
    pub fn name(&self, event: &Event, offset: u64) -> Name {
        Name(self.key.hash_one((event.epoch, offset, event.topic.as_str())))
    }

    pub fn has(&mut self, event: &Event, offset: u64) -> bool {
        if (event.epoch, offset) > self.last {
            return false;
        }
        self.names.extend(self.order.range(self.indexed..));
        self.indexed = self.order.len();
        self.names.contains(&self.name(event, offset))
    }

    /// Adds an event. Only the last `most` are kept.
    pub fn add(&mut self, event: &Event, offset: u64, most: usize) {
        self.last = self.last.max((event.epoch, offset));
        self.order.push_back(self.name(event, offset));
        if self.order.len() > most
            && let Some(oldest) = self.order.pop_front()
            && self.indexed > 0
        {
            self.indexed -= 1;
            self.names.remove(&oldest);
        }
    }
}

/// Names are hashes already.
#[derive(Default)]
struct AsItIs(u64);

impl Hasher for AsItIs {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        bytes.iter().for_each(|byte| self.0 = self.0 << 8 | u64::from(*byte));
    }

    fn write_u64(&mut self, hash: u64) {
        self.0 = hash;
    }
}
