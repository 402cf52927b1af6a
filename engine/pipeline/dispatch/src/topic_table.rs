//! The topic table is an immutable map from topic to lane. It is read without locks and replaced atomically.
//!
//! A lookup usually touches one cache line, which holds a bucket of two records. This matters because every line of a
//! large table is a cache miss. The topic's bytes are only read if a record's hash matches, so unconfigured topics (the
//! common case in a flood) need no comparison. Every match is confirmed by comparing bytes, so hash collisions never
//! merge topics.
//!
//! With 100,000 topics, each lookup waits for one line from the L3 cache, so the dispatcher prefetches buckets.
//! Separate hash and record arrays (two lines per event), a higher load factor and huge pages are no faster.
//!
//! Filters are tried in order if no name matches. That is the configuration's order, because it rejects a name that
//! follows a filter for it. Each dispatcher [remembers](super::matched_topics) their results. The cluster's
//! filters precede all others, unless it spares the realtime topics.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use arc_swap::ArcSwap;
use eventstream_core::frame::{Class, ClassOf, Parser, Priority, Shape, UNNAMED_TOPICS};
use eventstream_core::memory::{CACHE_LINE_BYTES, Slab, prefetch};
use eventstream_core::queue::Lane;
use eventstream_core::runtime::lock;
use eventstream_storage::TopicFilter;

use super::topic_word;
use super::windows::{WindowLimits, WindowProfiles};

/// The rules for topics that match no entry.
#[derive(Clone, Copy, Debug, Default)]
pub struct UnlistedTopics {
    /// The window limits for batch events.
    pub window: Option<WindowLimits>,
    /// Whether the engine has a log, which then gets the events of every priority.
    pub are_stored: bool,
}

/// The topics that go to the cluster.
#[derive(Default)]
pub struct ReplicatedTopics {
    pub filters: Vec<TopicFilter>,
    /// Whether realtime entries win over the filters, which then match all topics.
    pub spares_realtime: bool,
}

/// A configured topic or filter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopicEntry {
    pub name: String,
    pub class: Class,
    pub dedup: bool,
    /// Whether the topic is strictly ordered, so that a retry delays its later events.
    pub strict: bool,
    /// The limits for handling the topic's events in windows. Only applies to batch topics.
    pub window: Option<WindowLimits>,
}

/// The table entry for one topic, which takes half a cache line.
#[repr(C)]
#[derive(Clone, Copy)]
pub(super) struct Record {
    pub hash: u32,
    /// The [`topic_word`]. The `NAMED` flag is always set, so zero marks an empty record.
    pub word: u32,
    length: u16,
    pub lane: Lane,
    /// The topic name, if it fits inline. Otherwise, the first [`START_BYTES`] bytes of the name, followed by the
    /// offset of the remainder in `tails`.
    name: [u8; NAME_BYTES],
}

impl Record {
    pub const NONE: Self = Self { hash: 0, word: 0, length: 0, lane: Lane::Replicated, name: [0; NAME_BYTES] };

    pub const fn is_empty(&self) -> bool {
        self.word == 0
    }
}

/// Maximum length of a name that is stored inline, in bytes. Longer names cost an extra cache line.
const NAME_BYTES: usize = 21;
const START_BYTES: usize = NAME_BYTES - size_of::<u32>();

/// Two records in one cache line. They are filled in order, and a full bucket overflows into the next one.
#[repr(align(64))]
#[derive(Clone, Copy)]
struct Bucket([Record; BUCKET]);

impl Bucket {
    /// Returns the first record if its hash matches, and otherwise the second. Avoids branching, because the branch
    /// would often be mispredicted.
    #[inline(always)]
    fn pick(&self, hash: u32) -> &Record {
        &self.0[usize::from(self.0[0].hash != hash)]
    }
}

const BUCKET: usize = 2;

const _: () = assert!(size_of::<Bucket>() == CACHE_LINE_BYTES && topic_word::NAMED != 0);

/// The result of a topic lookup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TopicMatch {
    pub lane: Lane,
    /// The [`topic_word`] that is passed to the worker with each event.
    pub word: u32,
}

impl TopicMatch {
    pub const fn class(self) -> Class {
        match self.lane {
            Lane::Class(class) => class,
            Lane::Replicated => Class::Transactional,
        }
    }
}

/// Number of entries at which a table no longer fits in the L2 cache. Buckets are prefetched for tables of this size or
/// larger.
const LARGE: usize = 4096;

/// An immutable snapshot of the configured topics.
pub struct TopicTable {
    /// The hash buckets, with a load factor of at most 25 %.
    buckets: Slab<Bucket>,
    len: usize,
    /// The remainders of names that are too long to store inline.
    tails: Box<[u8]>,
    /// The filters. Their words lack the topic's part of the number.
    filters: Vec<(TopicFilter, TopicMatch)>,
}

impl TopicTable {
    /// Builds a table. `parser` provides the process's topic hash, and `numbers` holds the topic numbers that persist
    /// across reloads.
    fn build(
        (ReplicatedTopics { filters: replicated, spares_realtime }, entries): (&ReplicatedTopics, &[TopicEntry]),
        parser: &Parser,
        numbers: &mut HashMap<String, u32>,
        windows: &WindowProfiles,
    ) -> Self {
        let bucket_count = Self::bucket_count(replicated.len() + entries.len());
        let buckets = Slab::from_fn(bucket_count, |_| Bucket([Record::NONE; BUCKET]));
        let mut table = Self { buckets, len: 0, tails: Box::default(), filters: Vec::new() };
        let mut tails = Vec::new();
        // A name would win over the cluster's filters.
        let is_local = |entry: &&TopicEntry| {
            *spares_realtime
                || entry.name.contains(['#', '+'])
                || !replicated.iter().any(|filter| filter.matches(entry.name.as_bytes()))
        };
        let local = entries.iter().filter(is_local).map(|entry| {
            let flag = |is_set, flag| if is_set { flag } else { 0 };
            let window = entry.window.filter(|_| entry.class == Class::Batch);
            let window = window.and_then(|limits| windows.place_of(limits)).unwrap_or(0);
            let flags = window | flag(entry.dedup, topic_word::DEDUP) | flag(entry.strict, topic_word::STRICT);
            match entry.class {
                Class::Transactional | Class::Batch if *spares_realtime => {
                    (&*entry.name, Lane::Replicated, topic_word::DEDUP)
                }
                class => (&*entry.name, Lane::Class(class), flags),
            }
        });
        let replicated = replicated.iter().map(|filter| (filter.as_str(), Lane::Replicated, topic_word::DEDUP));
        let all: Vec<_> =
            if *spares_realtime { local.chain(replicated).collect() } else { replicated.chain(local).collect() };
        for (topic, lane, flags) in all {
            let next = numbers.len() as u32 & topic_word::NUMBER;
            let number = *numbers.entry(topic.to_owned()).or_insert(next);
            if let Ok(filter) = TopicFilter::parse(topic)
                && filter.literal_prefix() != Some(topic)
            {
                let word = flags | topic_word::FILTERED | (number.wrapping_mul(UNNAMED_TOPICS) & topic_word::NUMBER);
                table.filters.push((filter, TopicMatch { lane, word }));
                continue;
            }
            let bytes = topic.as_bytes();
            let mut name = [0; NAME_BYTES];
            match name.get_mut(..bytes.len()) {
                Some(whole) => whole.copy_from_slice(bytes),
                None => {
                    let (start, rest) = bytes.split_at(START_BYTES);
                    name[..START_BYTES].copy_from_slice(start);
                    name[START_BYTES..].copy_from_slice(&(tails.len() as u32).to_ne_bytes());
                    tails.extend_from_slice(rest);
                }
            }
            let (hash, length) = (parser.topic_hash(bytes), bytes.len() as u16);
            table.insert(Record { hash, word: number | topic_word::NAMED | flags, length, lane, name });
        }
        Self { tails: tails.into(), ..table }
    }

    fn insert(&mut self, record: Record) {
        self.len += 1;
        let mut at = self.place(record.hash);
        loop {
            if let Some(free) = self.buckets[at].0.iter_mut().find(|place| place.is_empty()) {
                *free = record;
                return;
            }
            at = self.after(at);
        }
    }

    /// Returns the size in bytes of a table with `len` topics, excluding the extra storage for long names.
    pub const fn bytes(len: usize) -> usize {
        Slab::<Bucket>::bytes(Self::bucket_count(len))
    }

    /// Returns the number of buckets for a load factor of 25 %. At that load, about one record in thirty overflows its
    /// first bucket, which costs a mispredicted branch and an extra cache line.
    const fn bucket_count(len: usize) -> usize {
        if len < 4 { 8 } else { 2 * len }
    }

    pub fn len(&self) -> usize {
        self.len + self.filters.len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    #[inline]
    pub(super) fn has_filters(&self) -> bool {
        !self.filters.is_empty()
    }

    /// Returns whether the table is large enough to benefit from [`fetch`](Self::fetch).
    pub fn is_large(&self) -> bool {
        self.len >= LARGE
    }

    /// Returns the first bucket to probe for a hash. Uses multiply-shift, so the bucket count need not be a power of
    /// two.
    #[inline(always)]
    fn place(&self, hash: u32) -> usize {
        ((u64::from(hash) * self.buckets.len() as u64) >> 32) as usize
    }

    fn after(&self, place: usize) -> usize {
        if place + 1 < self.buckets.len() { place + 1 } else { 0 }
    }

    /// Prefetches the buckets for these hashes, so that their cache misses overlap.
    #[inline]
    pub fn fetch(&self, hashes: impl Iterator<Item = u32>) {
        for hash in hashes {
            prefetch(&self.buckets[self.place(hash)]);
        }
    }

    /// Looks up a topic. `topic` is only called if a record's hash matches, or for the filters.
    #[inline]
    pub fn find<'a>(&self, hash: u32, topic: impl Fn() -> &'a [u8]) -> Option<TopicMatch> {
        let (before, after) = self.buckets.split_at(self.place(hash));
        let mut records =
            after.iter().chain(before).flat_map(|bucket| &bucket.0).take_while(|record| !record.is_empty());
        if let Some(record) = records.find(|record| record.hash == hash && self.has_name(record, topic())) {
            return Some(TopicMatch { lane: record.lane, word: record.word });
        }
        let (_, found) = self.filters.iter().find(|(filter, _)| filter.matches(topic()))?;
        Some(TopicMatch { word: found.word | hash & (UNNAMED_TOPICS - 1), ..*found })
    }

    /// Returns the record that most likely matches this hash. This is branchless, so that many loads can be in flight
    /// at once.
    #[inline(always)]
    pub(super) fn likely(&self, hash: u32) -> &Record {
        self.buckets[self.place(hash)].pick(hash)
    }

    /// Returns the first record with this hash, which almost always belongs to the topic being looked up. If the hash
    /// is zero, the result may be an empty record, which matches no name.
    #[inline(always)]
    pub(super) fn first_with(&self, hash: u32) -> Option<&Record> {
        let mut at = self.place(hash);
        loop {
            let record = self.buckets[at].pick(hash);
            if record.hash == hash {
                return Some(record);
            }
            if record.is_empty() {
                return None;
            }
            std::hint::cold_path();
            at = self.after(at);
        }
    }

    /// Returns whether the record has this name. Compares overlapping words to avoid calling `memcmp` for short names.
    #[inline(always)]
    pub(super) fn has_name(&self, record: &Record, name: &[u8]) -> bool {
        let length = name.len();
        length == usize::from(record.length)
            && match length {
                8..=16 => have_same_ends::<8>(&record.name[..length], name),
                17..=NAME_BYTES => have_same_ends::<16>(&record.name[..length], name),
                4..8 => have_same_ends::<4>(&record.name[..length], name),
                1..4 => [0, length / 2, length - 1].iter().all(|at| record.name[*at] == name[*at]),
                0 => false,
                _ => self.has_long_name(record, name),
            }
    }

    /// Compares a name that is too long to store inline. The caller has checked that the lengths match.
    #[cold]
    #[inline(never)]
    fn has_long_name(&self, record: &Record, name: &[u8]) -> bool {
        let (start, at) = record.name.split_at(START_BYTES);
        let (name_start, rest) = name.split_at(START_BYTES);
        let at = at.try_into().map_or(0, u32::from_ne_bytes) as usize;
        start == name_start && rest == &self.tails[at..at + rest.len()]
    }
}

/// Returns whether two names have the same first and last `N` bytes.
#[inline(always)]
fn have_same_ends<const N: usize>(one: &[u8], other: &[u8]) -> bool {
    let last = one.len() - N;
    one[..N] == other[..N] && one[last..][..N] == other[last..][..N]
}

/// Holds the current topic table for the dispatchers. The control plane keeps old tables until no dispatcher uses them.
pub struct TopicTableCell {
    version: AtomicU64,
    windows: Arc<WindowProfiles>,
    unlisted: UnlistedTopics,
    replicated: ReplicatedTopics,
    has_realtime: Arc<AtomicBool>,
    current: ArcSwap<TopicTable>,
    control: std::sync::Mutex<ControlState>,
}

/// State owned by the control plane. The data path never takes its lock.
struct ControlState {
    parser: Parser,
    numbers: HashMap<String, u32>,
    /// The entries of the current table.
    entries: Vec<TopicEntry>,
    /// Every table that a dispatcher may still be using. Keeping a reference here ensures that tables are freed on the
    /// control thread.
    snapshots: Vec<Arc<TopicTable>>,
}

impl TopicTableCell {
    /// Creates the first table.
    pub fn new(entries: &[TopicEntry], unlisted: UnlistedTopics, parser: Parser) -> Arc<Self> {
        Self::in_cluster(ReplicatedTopics::default(), entries, unlisted, parser)
    }

    /// Creates the first table of an engine that replicates some topics.
    pub fn in_cluster(
        replicated: ReplicatedTopics,
        entries: &[TopicEntry],
        unlisted: UnlistedTopics,
        parser: Parser,
    ) -> Arc<Self> {
        let (mut numbers, windows) = (HashMap::new(), WindowProfiles::default());
        windows.assign(&wanted(unlisted.window, entries));
        let table = Arc::new(TopicTable::build((&replicated, entries), &parser, &mut numbers, &windows));
        let control = ControlState { parser, numbers, entries: entries.to_vec(), snapshots: vec![table.clone()] };
        Arc::new(Self {
            version: AtomicU64::new(0),
            windows: Arc::new(windows),
            unlisted,
            replicated,
            has_realtime: Arc::new(has_realtime(entries).into()),
            current: ArcSwap::new(table),
            control: std::sync::Mutex::new(control),
        })
    }

    /// Replaces the table and returns its number of topics. Only the control plane may call this.
    pub fn publish(&self, entries: &[TopicEntry]) -> usize {
        let mut control = lock(&self.control);
        let ControlState { parser, numbers, entries: current, snapshots } = &mut *control;
        // Switching tables waits for the queued events, and would delay the next real change.
        if current == entries {
            return entries.len();
        }
        *current = entries.to_vec();
        self.windows.assign(&wanted(self.unlisted.window, entries));
        let table = Arc::new(TopicTable::build((&self.replicated, entries), parser, numbers, &self.windows));
        snapshots.push(table.clone());
        self.has_realtime.store(has_realtime(entries), Ordering::Relaxed);
        self.current.store(table);
        // Release: pairs with the Acquire in `newer_than`.
        self.version.fetch_add(1, Ordering::Release);
        entries.len()
    }

    /// Returns the window profiles that topic words refer to.
    pub fn windows(&self) -> &Arc<WindowProfiles> {
        &self.windows
    }

    /// Returns the window profile for unconfigured batch topics, encoded as bits of a [`topic_word`].
    pub(super) fn unnamed_window(&self) -> u32 {
        let wanted = self.unlisted.window;
        // These limits are requested on every reload, so they always have a profile.
        wanted.and_then(|limits| self.windows.place_of(limits)).unwrap_or(0)
    }

    /// Frees the tables that no dispatcher uses, and returns the number that remain. Only the control plane may call
    /// this.
    pub fn retire(&self) -> usize {
        let mut control = lock(&self.control);
        let current = self.current.load_full();
        control.snapshots.retain(|table| Arc::ptr_eq(table, &current) || Arc::strong_count(table) > 1);
        control.snapshots.len()
    }

    pub fn load(&self) -> (u64, Arc<TopicTable>) {
        // Load the version first. If the table is newer than the version, the only cost is one extra reload.
        let version = self.version.load(Ordering::Acquire);
        (version, self.current.load_full())
    }

    /// Returns the class that a dispatcher would assign to an event with this topic and frame shape. Do not call this
    /// on the hot path, because the first call on each thread allocates memory.
    pub fn class_of(&self, hash: u32, shape: Shape, topic: &[u8]) -> Class {
        self.current.load().find(hash, || topic).map_or_else(|| self.class_by(shape.priority()), TopicMatch::class)
    }

    /// Returns the class of an unlisted topic's event.
    pub(super) fn class_by(&self, priority: Priority) -> Class {
        if self.unlisted.are_stored { priority.stored_class() } else { priority.class() }
    }

    /// Returns [`class_of`](Self::class_of) as a callback for an ingest agent, compiled in this crate.
    #[inline(never)]
    pub fn classifier(self: &Arc<Self>) -> ClassOf {
        let topics = self.clone();
        Box::new(move |hash, shape, topic| topics.class_of(hash, shape, topic))
    }

    /// Returns a flag that is set while the table contains a realtime topic.
    pub fn has_realtime(&self) -> Arc<AtomicBool> {
        self.has_realtime.clone()
    }

    /// Returns whether a table newer than `version` has been published. This is a single load, done once per duty
    /// cycle.
    #[inline]
    pub fn newer_than(&self, version: u64) -> bool {
        self.version.load(Ordering::Acquire) != version
    }
}

fn has_realtime(entries: &[TopicEntry]) -> bool {
    entries.iter().any(|entry| entry.class == Class::Realtime)
}

fn wanted(unnamed: Option<WindowLimits>, entries: &[TopicEntry]) -> Vec<WindowLimits> {
    let named = entries.iter().filter(|entry| entry.class == Class::Batch).filter_map(|entry| entry.window);
    unnamed.into_iter().chain(named).collect()
}

#[cfg(test)]
mod tests;
