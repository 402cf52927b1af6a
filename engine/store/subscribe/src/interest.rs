//! A fast, approximate check of whether an event has any subscribers. The data path uses it before copying an event.
//!
//! This is a counting Bloom filter (L. Fan et al., "Summary Cache", 2000) over the prefixes of the subscribed filters.
//! The prefix is the whole topic if the filter has no wildcard, and otherwise the levels before the first wildcard.
//! There are no false negatives. Occasional false positives are removed by the delivery agent's exact match.
//!
//! - **Threads**: one writer and any number of readers. A query needs one lookup for the topic, plus one for each depth
//!   at which some filter has its first wildcard, regardless of the number of subscriptions.
//! - **Invariant**: an event that completes after a subscription has been confirmed is never missed.

use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU32, Ordering};

use eventstream_core::frame::Class;
use eventstream_storage::TopicFilter;

/// Number of one-byte counters. With 100,000 subscriptions, the false positive rate is one in a few hundred.
const COUNTERS: usize = 1 << 22;
/// Number of counters per prefix. A counter that reaches its maximum is never decremented.
const PROBES: u32 = 2;
/// Maximum prefix depth, limited by the bits in a `u32`. Longer prefixes are truncated to this depth.
const DEPTH_MAX: usize = 31;

pub struct Interest {
    classes: [AtomicBool; 3],
    /// Number of filters for each class.
    class_counts: [AtomicU32; 3],
    counters: Box<[AtomicU8]>,
    /// A bit mask of the depths at which some filter has its first wildcard.
    depths: AtomicU32,
    depth_counts: [AtomicU32; DEPTH_MAX + 1],
    exact_count: AtomicU32,
    /// A version number, incremented on every change.
    changes: AtomicU32,
    seed: u64,
}

impl std::fmt::Debug for Interest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Interest(depths {:b})", self.depths.load(Ordering::Relaxed))
    }
}

/// The literal prefix that all topics matching a filter share.
enum Prefix<'f> {
    Whole(&'f [u8]),
    /// The number of leading levels, and their bytes including the trailing slash.
    Levels(usize, &'f [u8]),
}

fn prefix(filter: &str) -> Prefix<'_> {
    let (mut end, mut levels) = (0, 0);
    for level in filter.split('/') {
        if level == "+" || level == "#" || levels == DEPTH_MAX {
            return Prefix::Levels(levels, &filter.as_bytes()[..end]);
        }
        end += level.len() + 1;
        levels += 1;
    }
    Prefix::Whole(filter.as_bytes())
}

impl Interest {
    /// Memory used by one instance, in bytes.
    pub const BYTES: usize = COUNTERS;

    /// Creates an empty filter. `seed` must be secret, so that senders cannot choose topics that collide.
    pub fn new(seed: u64) -> Self {
        Self {
            classes: Default::default(),
            class_counts: Default::default(),
            counters: vec![0u8; COUNTERS].into_iter().map(AtomicU8::new).collect(),
            depths: AtomicU32::new(0),
            depth_counts: std::array::from_fn(|_| AtomicU32::new(0)),
            exact_count: AtomicU32::new(0),
            changes: AtomicU32::new(0),
            seed,
        }
    }

    /// Adds a subscription's filter. Only the writer thread may call this.
    pub fn add(&self, filter: &TopicFilter, classes: impl IntoIterator<Item = Class>) {
        self.change(filter, classes, 1);
    }

    pub fn remove(&self, filter: &TopicFilter, classes: impl IntoIterator<Item = Class>) {
        self.change(filter, classes, -1);
    }

    fn change(&self, filter: &TopicFilter, classes: impl IntoIterator<Item = Class>, by: i32) {
        // Relaxed: the single writer reads only its own stores.
        let step = |counter: &AtomicU32| {
            let count = counter.load(Ordering::Relaxed).saturating_add_signed(by);
            // Release: paired with the Acquire in `wants`. The class flag is stored last, so a reader that sees it also
            // sees the rest.
            counter.store(count, Ordering::Release);
            count
        };
        let mark = |bytes: &[u8], kind: u64| {
            for counter in self.counters(bytes, kind) {
                let count = counter.load(Ordering::Relaxed);
                if count < u8::MAX {
                    counter.store(count.saturating_add_signed(by as i8), Ordering::Release);
                }
            }
        };
        match prefix(filter.as_str()) {
            Prefix::Whole(topic) => {
                mark(topic, 0);
                step(&self.exact_count);
            }
            Prefix::Levels(depth, levels) => {
                if depth > 0 {
                    mark(levels, !0);
                }
                let count = step(&self.depth_counts[depth]);
                let (depths, bit) = (self.depths.load(Ordering::Relaxed), 1 << depth);
                self.depths.store(if count > 0 { depths | bit } else { depths & !bit }, Ordering::Release);
                // The filter `a/#` also matches the topic `a`.
                if let Some(parent) = levels.strip_suffix(b"/")
                    && filter.as_str().len() == levels.len() + 1
                    && filter.as_str().ends_with('#')
                {
                    mark(parent, 0);
                    step(&self.exact_count);
                }
            }
        }
        for class in classes {
            let count = step(&self.class_counts[class as usize]);
            self.classes[class as usize].store(count > 0, Ordering::Release);
        }
        self.changes.fetch_add(1, Ordering::Release);
    }

    /// Returns whether any subscription includes `class`.
    #[inline]
    pub fn has(&self, class: Class) -> bool {
        self.classes[class as usize].load(Ordering::Acquire)
    }

    /// Returns the version number. Query results stay valid while it is unchanged.
    #[inline]
    pub fn changes(&self) -> u32 {
        self.changes.load(Ordering::Acquire)
    }

    /// Returns whether `topic` may match a subscription, ignoring classes.
    pub fn wants(&self, topic: &[u8]) -> bool {
        let depths = self.depths.load(Ordering::Acquire);
        if depths & 1 != 0 && topic.first() != Some(&b'$') {
            return true;
        }
        if self.exact_count.load(Ordering::Acquire) > 0 && self.may_have(topic, 0) {
            return true;
        }
        if depths >> 1 == 0 {
            return false;
        }
        let mut depth = 0;
        for (at, byte) in topic.iter().enumerate() {
            if *byte == b'/' {
                depth += 1;
                if depth > DEPTH_MAX {
                    return false;
                }
                if depths & 1 << depth != 0 && self.may_have(&topic[..=at], !0) {
                    return true;
                }
            }
        }
        false
    }

    fn may_have(&self, bytes: &[u8], kind: u64) -> bool {
        self.counters(bytes, kind).all(|counter| counter.load(Ordering::Acquire) > 0)
    }

    fn counters(&self, bytes: &[u8], kind: u64) -> impl Iterator<Item = &AtomicU8> {
        let mut hash = self.seed ^ kind ^ bytes.len() as u64;
        let (words, rest) = bytes.as_chunks::<8>();
        for word in words {
            hash = eventstream_core::fold::fold(hash ^ u64::from_le_bytes(*word), 0x9e37_79b9_7f4a_7c15 | self.seed);
        }
        let mut last = [0; 8];
        last[..rest.len()].copy_from_slice(rest);
        hash = eventstream_core::fold::fold(hash ^ u64::from_le_bytes(last), 0xbf58_476d_1ce4_e5b9);
        (0..PROBES).map(move |probe| &self.counters[(hash >> (32 * probe)) as usize % COUNTERS])
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn filter(text: &str) -> TopicFilter {
        TopicFilter::parse(text).unwrap()
    }

    #[test]
    fn topics_without_subscribers_are_rarely_copied() {
        let interest = Interest::new(7);
        for number in 0..100_000 {
            interest.add(&filter(&format!("plant/{number}/temp")), [Class::Realtime]);
        }
        interest.add(&filter("site/9/+/x"), [Class::Batch]);
        let wanted = (0..10_000).filter(|number| interest.wants(format!("plant/{number}/speed").as_bytes())).count();
        assert!(wanted < 100, "{wanted}");
        assert!(interest.wants(b"site/9/a/b") && !interest.wants(b"site/8/a/x"));
        assert!(interest.has(Class::Realtime) && interest.has(Class::Batch) && !interest.has(Class::Transactional));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        /// Checks that no sequence of additions and removals causes a false negative. Also checks that nothing matches
        /// once all filters are removed.
        #[test]
        fn no_filter_that_matches_is_missed(
            filters in prop::collection::vec("([ab+]|\\$s)(/[ab+]?){0,3}(/#)?|#", 1..12),
            topics in prop::collection::vec("([ab]|\\$s)(/[ab]?){0,3}", 1..12),
            kept in 0..12usize,
        ) {
            let filters: Vec<_> = filters.iter().map(|text| filter(text)).collect();
            let interest = Interest::new(1);
            filters.iter().for_each(|filter| interest.add(filter, [Class::Realtime]));
            let kept = kept.min(filters.len());
            filters[kept..].iter().for_each(|filter| interest.remove(filter, [Class::Realtime]));
            for topic in &topics {
                if filters[..kept].iter().any(|filter| filter.matches(topic.as_bytes())) {
                    prop_assert!(interest.wants(topic.as_bytes()), "{topic} {:?}", &filters[..kept]);
                }
            }
            filters[..kept].iter().for_each(|filter| interest.remove(filter, [Class::Realtime]));
            prop_assert!(topics.iter().all(|topic| !interest.wants(topic.as_bytes())));
            prop_assert!(!interest.has(Class::Realtime));
        }
    }
}
