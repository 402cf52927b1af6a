//! Decides where events go: class and worker by the topic table, or by priority for topics without entry.
//!
//! - **Thread**: the dispatcher's. It routes a run of events before it moves any: a loop that changes nothing keeps the tables' addresses in
//!   registers, and its look-ups overlap.
//! - **Invariant**: under one table, events of one topic and class go to one worker.

use super::link::Link;
use super::topic_table::{Record, TopicTable};
use super::{UNNAMED_TOPICS, topic_word};
use crate::frame::{Class, PRIORITY_MASK, Priority};
use crate::memory::{Event, Frames};
use crate::queue::picks::Picks;
use crate::queue::spsc::Peek;

/// Events that are routed together.
pub(super) const RUN: usize = Picks::<Event>::MAX;

/// Where an event goes.
#[derive(Clone, Copy)]
pub(super) struct Destination {
    /// The index of the worker's link.
    pub link: u32,
    /// The [`topic_word`] that the worker gets.
    pub word: u32,
}

/// Where the events of a run go, by their indices.
pub(super) struct Destinations {
    links: [u16; RUN],
    pub words: [u32; RUN],
}

impl Destinations {
    pub const fn new() -> Self {
        Self { links: [0; RUN], words: [0; RUN] }
    }

    pub fn get(&self, index: usize) -> Destination {
        Destination { link: self.links[index].into(), word: self.words[index] }
    }

    /// A bit for each event that goes to this link. Bits beyond the run mean nothing.
    #[inline(always)]
    pub fn indices_of(&self, link: u32) -> u64 {
        // The compiler compares with vector instructions; `black_box` keeps it from taking their results apart again. A multiplication
        // gathers the lowest bits of eight bytes in the highest one.
        let mut equal = [0; RUN];
        equal.iter_mut().zip(&self.links).for_each(|(equal, other)| *equal = u8::from(*other == link as u16));
        let bits = |bytes: &[u8; 8]| u64::from_le_bytes(*bytes).wrapping_mul(0x0102_0408_1020_4080) >> 56;
        std::hint::black_box(&equal).as_chunks().0.iter().rev().fold(0, |all, bytes| all << 8 | bits(bytes))
    }

    #[inline(always)]
    fn fill(&mut self, run: &Peek<'_, Event>, mut route: impl FnMut(usize, &Event) -> Destination) {
        for (index, event) in (0..RUN).zip(run.contiguous()) {
            let to = route(index, event);
            (self.links[index], self.words[index]) = (to.link as u16, to.word);
        }
    }
}

/// Where events of a topic without entry go.
#[derive(Clone, Copy)]
struct Unnamed {
    /// First link and number of links of their class.
    workers: (usize, usize),
    /// [`topic_word::DEDUP`] if the class asks for it, and which windows it has.
    flags: u32,
}

pub(super) struct Routes {
    frames: Frames,
    /// By the priority's three bits on the wire.
    unnamed: [Unnamed; 8],
    /// First link and number of links of each class.
    pub workers: [(usize, usize); 3],
}

impl Routes {
    /// `dedup`, by class, and `window` are for topics without entry.
    pub fn new(links: &[Link], frames: Frames, dedup: [bool; 3], window: u32) -> Self {
        let workers = Class::ALL.map(|class| {
            let first = links.iter().position(|link| link.class() == class).unwrap_or(0);
            (first, links.iter().filter(|link| link.class() == class).count())
        });
        let unnamed = std::array::from_fn(|wire| {
            let class = Priority::from_wire(wire as u8).class();
            let dedup = if dedup[class as usize] { topic_word::DEDUP } else { 0 };
            Unnamed { workers: workers[class as usize], flags: dedup | if class == Class::Batch { window } else { 0 } }
        });
        Self { frames, unnamed, workers }
    }

    /// Where one event goes.
    #[cold]
    #[inline(never)]
    pub fn of(&self, table: &TopicTable, event: &Event) -> Destination {
        match table.find(event.topic(), || self.frames.view(event).topic_bytes()) {
            Some(found) => self.in_class(event, found.class, found.word),
            None => self.by_priority(event),
        }
    }

    /// Fills `destinations` for the first [`RUN`] of the [contiguous](Peek::contiguous) events.
    #[inline(never)]
    pub fn of_run(&self, table: &TopicTable, events: &Peek<'_, Event>, destinations: &mut Destinations) {
        if table.is_empty() {
            destinations.fill(events, |_, event| self.by_priority(event));
            return;
        }
        // A pass of its own: in the longer one below, few of these loads would be under way at once.
        let mut likely = [&Record::NONE; RUN];
        likely.iter_mut().zip(events.contiguous()).for_each(|(likely, event)| *likely = table.likely(event.topic()));
        if table.is_large() {
            let mut ahead = events.contiguous().skip(RUN).map(Event::topic);
            destinations.fill(events, |index, event| {
                table.fetch(ahead.next().into_iter());
                self.look_up(table, likely[index], event)
            });
        } else {
            destinations.fill(events, |index, event| self.look_up(table, likely[index], event));
        }
    }

    #[inline(always)]
    fn look_up(&self, table: &TopicTable, likely: &Record, event: &Event) -> Destination {
        let record = if likely.hash == event.topic() {
            Some(likely)
        } else if likely.is_empty() {
            None
        } else {
            std::hint::cold_path();
            table.first_with(event.topic())
        };
        match record {
            None => self.by_priority(event),
            Some(record) if table.is_called(record, self.frames.view(event).topic_bytes()) => {
                self.in_class(event, record.class, record.word)
            }
            // Another topic has the same hash.
            Some(_) => self.of(table, event),
        }
    }

    #[inline(always)]
    fn by_priority(&self, event: &Event) -> Destination {
        let Unnamed { workers, flags } = self.unnamed[usize::from(event.shape().head() & PRIORITY_MASK)];
        among(workers, event, (event.topic() & (UNNAMED_TOPICS - 1)) | flags)
    }

    #[inline(always)]
    fn in_class(&self, event: &Event, class: Class, word: u32) -> Destination {
        among(self.workers[class as usize], event, word)
    }
}

/// Chooses one of `count` links by the high bits of the topic's hash: multiply-shift instead of a division.
#[inline(always)]
fn among((first, count): (usize, usize), event: &Event, word: u32) -> Destination {
    Destination { link: first as u32 + ((u64::from(event.topic()) * count as u64) >> 32) as u32, word }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use super::*;
    use crate::dispatch::{TopicEntry, TopicTableCell};
    use crate::frame::{FrameHeader, Limits, Parser, Transport, encode};
    use crate::memory::{FramePool, Peer, PoolSpec, Region, Releaser, Route};

    proptest::proptest! {
        #[test]
        fn the_events_of_a_link_are_found_wherever_they_stand(links in proptest::collection::vec(254u16..258, RUN)) {
            let destinations = Destinations { links: links.clone().try_into().unwrap(), words: [0; RUN] };
            let expected: u64 = links.iter().enumerate().map(|(index, link)| u64::from(*link == 256) << index).sum();
            proptest::prop_assert_eq!((destinations.indices_of(256), destinations.indices_of(0)), (expected, 0));
        }
    }

    #[test]
    fn a_topic_does_not_take_the_route_of_another_with_the_same_hash() {
        let parser = Parser::new(Limits { frame_bytes: 128, topic_bytes: 64 }, Transport::Udp, Priority::Critical, 1);
        let mut seen = HashMap::new();
        let mut names = (0u64..).map(|number| format!("t/{:x}", number.wrapping_mul(0x9e37_79b9_7f4a_7c15)));
        let twins = names.find_map(|name| Some([seen.insert(parser.topic_hash(name.as_bytes()), name.clone())?, name]));
        let entry = |name| TopicEntry { name, class: Class::Batch, dedup: false, strict: false, window: None };
        let entries = twins.unwrap().map(entry);

        let (mut bytes, mut parsed) = (Vec::new(), Vec::new());
        encode(&mut bytes, &FrameHeader::new(Priority::Medium), entries[1].name.as_bytes(), b"");
        parser.datagram(&bytes, &mut parsed).unwrap();
        let mut pool = FramePool::new(0, Region::map(128).unwrap(), &PoolSpec { slot_bytes: 128, reliable: false });
        let (frames, mut slot, frame) = (Frames::new(&[&pool]), pool.acquire().unwrap(), parsed[0]);
        pool.bytes_mut(&mut slot)[..bytes.len()].copy_from_slice(&bytes);
        let route = Route { shape: frame.shape, topic: frame.topic_hash, ..Route::default() };
        let event = pool.seal(slot, 1, 0, Peer::NONE).make(frame.offset, frame.length, route);

        let routes = Routes::new(&[], frames.clone(), [false; 3], 0);
        let word = |entries| {
            let (_, table) = TopicTableCell::new(entries, parser.clone()).load();
            routes.look_up(&table, table.likely(event.topic()), &event).word
        };
        assert_eq!((word(&entries[..1]) & topic_word::NAMED, word(&entries)), (0, topic_word::NAMED | 1));
        Releaser::new(frames).release(event);
    }
}
