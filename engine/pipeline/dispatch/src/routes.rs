//! Selects each event's class and worker, using the topic table or, for unconfigured topics, the event's priority.
//!
//! - **Thread**: the dispatcher thread.
//! - **Invariant**: for a given table, all events with the same topic and class go to the same worker.
//!
//! A whole batch of events is routed before any event is moved. The read-only loop keeps the table pointers in
//! registers and lets the lookups overlap.

use eventstream_core::frame::{Class, PRIORITY_MASK, Priority, UNNAMED_TOPICS};
use eventstream_core::memory::{Event, Frames};
use eventstream_core::queue::Lane;
use eventstream_core::queue::picks::Picks;
use eventstream_core::queue::spsc::Peek;

use super::link::Link;
use super::matched_topics::MatchedTopics;
use super::topic_table::{Record, TopicMatch, TopicTable, TopicTableCell};
use super::topic_word;

/// Maximum number of events that are routed in one batch.
pub(super) const RUN: usize = Picks::<Event>::MAX;

/// The destination of an event.
#[derive(Clone, Copy)]
pub(super) struct Destination {
    /// The index of the worker's link.
    pub link: u32,
    /// The [`topic_word`] to pass to the worker.
    pub word: u32,
}

/// The destinations of a batch of events, indexed by position in the batch.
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

    /// Returns a bitmask of the events that go to `link`. Bits past the end of the batch are unspecified.
    #[inline(always)]
    pub fn indices_of(&self, link: u32) -> u64 {
        // The comparison is auto-vectorized, and `black_box` stops the compiler from unpacking the results again. The
        // multiplication gathers the low bits of eight bytes into the top byte.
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

/// The route for unconfigured topics of one priority.
#[derive(Clone, Copy)]
struct Unnamed {
    /// The index of the class's first link, and its number of links.
    workers: (usize, usize),
    /// The class's [`topic_word::DEDUP`] flag and window profile bits.
    flags: u32,
}

pub(super) struct Routes {
    frames: Frames,
    /// Routes for unconfigured topics, indexed by the three priority bits on the wire.
    unnamed: [Unnamed; 8],
    /// The index of each lane's first link, and its number of links.
    pub workers: [(usize, usize); Lane::COUNT],
    pub matched: MatchedTopics,
}

impl Routes {
    /// Creates the routes. `dedup` is indexed by class, and applies to unconfigured topics.
    pub fn new(links: &[Link], frames: Frames, dedup: [bool; 3], topics: &TopicTableCell) -> Self {
        let window = topics.unnamed_window();
        let workers = Class::ALL.map(|class| {
            let first = links.iter().position(|link| link.class() == class).unwrap_or(0);
            (first, links.iter().filter(|link| link.class() == class).count())
        });
        let unnamed = std::array::from_fn(|wire| {
            let class = topics.class_by(Priority::from_wire(wire as u8));
            let dedup = if dedup[class as usize] { topic_word::DEDUP } else { 0 };
            Unnamed { workers: workers[class as usize], flags: dedup | if class == Class::Batch { window } else { 0 } }
        });
        // The link to the cluster follows those of all classes.
        let workers = std::array::from_fn(|lane| workers.get(lane).copied().unwrap_or((links.len(), 1)));
        Self { frames, unnamed, workers, matched: MatchedTopics::default() }
    }

    /// Returns the destination of a single event.
    #[cold]
    #[inline(never)]
    pub fn of(&self, table: &TopicTable, event: &Event) -> Destination {
        self.by_match(event, table.find(event.topic(), || self.frames.view(event).topic_bytes()))
    }

    #[inline(always)]
    fn by_match(&self, event: &Event, found: Option<TopicMatch>) -> Destination {
        match found {
            Some(found) => self.in_lane(event, found.lane, found.word),
            None => self.by_priority(event),
        }
    }

    /// Returns the link and the topic word's flags of all events with this one's priority, if their topics make no
    /// difference. That is so in a shard without configured topics.
    #[inline]
    pub fn of_priority(&self, table: &TopicTable, event: &Event) -> Option<(u32, u32)> {
        let Unnamed { workers: (first, count), flags } =
            self.unnamed[usize::from(event.shape().head() & PRIORITY_MASK)];
        (count == 1 && table.is_empty()).then_some((first as u32, flags))
    }

    /// Fills `destinations` for up to [`RUN`] [contiguous](Peek::contiguous) events.
    #[inline(never)]
    pub fn of_run(&self, table: &TopicTable, events: &Peek<'_, Event>, destinations: &mut Destinations) {
        if table.is_empty() {
            destinations.fill(events, |_, event| self.by_priority(event));
            return;
        }
        // Do these loads in a separate pass. In the longer loop below, few of them would be in flight at once.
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
            None if table.has_filters() => {
                self.by_match(event, self.matched.find(table, event.topic(), self.frames.view(event).topic_bytes()))
            }
            None => self.by_priority(event),
            Some(record) if table.has_name(record, self.frames.view(event).topic_bytes()) => {
                self.in_lane(event, record.lane, record.word)
            }
            // Hash collision with a different topic.
            Some(_) => self.of(table, event),
        }
    }

    #[inline(always)]
    fn by_priority(&self, event: &Event) -> Destination {
        let Unnamed { workers, flags } = self.unnamed[usize::from(event.shape().head() & PRIORITY_MASK)];
        pick_link(workers, event, unnamed_word(event, flags))
    }

    #[inline(always)]
    fn in_lane(&self, event: &Event, lane: Lane, word: u32) -> Destination {
        pick_link(self.workers[lane.index()], event, word)
    }
}

/// Returns the [`topic_word`] of an event on an unconfigured topic.
#[inline(always)]
pub(super) fn unnamed_word(event: &Event, flags: u32) -> u32 {
    (event.topic() & (UNNAMED_TOPICS - 1)) | flags
}

/// Selects one of `count` links from the high bits of the topic hash, using multiply-shift instead of division.
#[inline(always)]
fn pick_link((first, count): (usize, usize), event: &Event, word: u32) -> Destination {
    Destination { link: first as u32 + ((u64::from(event.topic()) * count as u64) >> 32) as u32, word }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use eventstream_core::frame::{FrameHeader, Limits, Parser, Transport, encode};
    use eventstream_core::memory::{FramePool, Peer, PoolSpec, Region, Releaser, Route};

    use super::*;
    use crate::{TopicEntry, UnlistedTopics};

    proptest::proptest! {
        #[test]
        fn a_links_events_are_found_at_every_position(links in proptest::collection::vec(254u16..258, RUN)) {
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

        let word = |entries| {
            let topics = TopicTableCell::new(entries, UnlistedTopics::default(), parser.clone());
            let (routes, (_, table)) = (Routes::new(&[], frames.clone(), [false; 3], &topics), topics.load());
            routes.look_up(&table, table.likely(event.topic()), &event).word
        };
        assert_eq!((word(&entries[..1]) & topic_word::NAMED, word(&entries)), (0, topic_word::NAMED | 1));
        Releaser::new(frames).release(event);
    }
}
