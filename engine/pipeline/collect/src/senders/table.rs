//! The lock-free table in which data threads count the messages of each sender of one input.
//!
//! - **Threads**: a data thread claims a free slot for a new address. Only the control thread frees slots, so no flood
//!   can displace a sender. A slot holds only the counts since the control thread last took them, so it does not
//!   matter if two threads claim one each for the same address.
//! - **Overload**: the messages of an address that finds no free slot are only counted in total.
//! - **Ordering**: the counts are Relaxed, because they publish no other data.

use std::hash::BuildHasher as _;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicU64, AtomicUsize};

use eventstream_core::memory::sparse_atomics;
use eventstream_decode::SenderSample;

use super::SenderRun;

/// With this many slots per listed sender, about one address in 100,000 finds none free before the list is full.
const SLOTS_PER_SENDER: usize = 4;
/// Number of consecutive slots that an address may use.
const PROBES: usize = 16;
const FREE: u64 = 0;

// The words of a slot. Those that every message touches are in its first cache line.
const ADDRESS: usize = 0;
/// Messages in the high half, and records in the low half.
const COUNTS: usize = 2;
const LAST_NS: usize = 3;
const SAMPLE_STATE: usize = 4;
/// One word for each [`Loss`].
const LOSSES: usize = 5;
const CLOCK_OFFSET_NS: usize = 9;
const HOSTNAME: usize = 10;
const SLOT_WORDS: usize = 24;
const HOSTNAME_BYTES_MAX: usize = (SLOT_WORDS - HOSTNAME) * 8;

// The states of a slot's sample. A ready sample has the length of its host name added, and its uncorrected offset in
// the high half.
const WANTED: u64 = 0;
const WRITING: u64 = 1;
const IDLE: u64 = 2;
const READY: u64 = 3;
const NO_OFFSET: i64 = i64::MIN;

/// A reason why the engine drops a sender's data.
#[derive(Clone, Copy)]
pub enum Loss {
    Undecodable,
    Shed,
    RateLimited,
    Duplicate,
}

pub struct SenderTable {
    /// The hash of each slot's address, or [`FREE`].
    tags: Box<[AtomicU64]>,
    words: Box<[AtomicU64]>,
    start_count: u64,
    /// Senders choose their addresses, so they must not be able to predict collisions.
    hasher: foldhash::quality::RandomState,
    claimed_count: AtomicUsize,
    unlisted_count: AtomicU64,
}

/// One sender's slot.
#[derive(Clone, Copy)]
pub struct Slot<'a>(&'a [AtomicU64; SLOT_WORDS]);

/// The contents of a slot.
#[derive(Default)]
pub(super) struct Tally {
    pub messages: u64,
    pub records: u64,
    pub last_ns: i64,
    /// Indexed by [`Loss`].
    pub losses: [u64; 4],
}

/// An owned [`SenderSample`].
pub(super) struct Sample {
    pub hostname: Vec<u8>,
    pub clock_offset_ns: Option<i64>,
    pub uncorrected_seconds: i32,
}

impl Default for SenderTable {
    fn default() -> Self {
        Self::new(0)
    }
}

impl SenderTable {
    pub fn new(max_senders: usize) -> Self {
        let start_count = max_senders * SLOTS_PER_SENDER;
        Self {
            tags: sparse_atomics(start_count + PROBES),
            words: sparse_atomics((start_count + PROBES) * SLOT_WORDS),
            start_count: start_count as u64,
            hasher: foldhash::quality::RandomState::default(),
            claimed_count: AtomicUsize::new(0),
            unlisted_count: AtomicU64::new(0),
        }
    }

    /// Counts messages that arrived at `unix_ns`, and their records. Returns the sender's slot, if it has one.
    #[inline]
    pub fn count(&self, address: &[u8; 16], messages: u64, records: u64, unix_ns: i64) -> Option<Slot<'_>> {
        let Some(slot) = self.slot(address) else {
            self.unlisted_count.fetch_add(messages, Relaxed);
            return None;
        };
        slot.0[LAST_NS].store(unix_ns as u64, Relaxed);
        slot.0[COUNTS].fetch_add(messages << 32 | records, Relaxed);
        Some(slot)
    }

    /// Counts a run of messages that have one record each. `unix_ns` is the time of the last.
    #[inline(never)]
    pub fn count_run(&self, run: SenderRun, unix_ns: i64) {
        self.count(&run.address.to_le_bytes(), run.count.into(), run.count.into(), unix_ns);
    }

    /// Returns the number of senders that have a slot, which includes the listed ones that are quiet.
    pub fn sender_count(&self) -> usize {
        self.claimed_count.load(Relaxed)
    }

    /// Counts a message that has no records, because it is invalid.
    #[cold]
    pub fn count_invalid(&self, address: &[u8; 16], unix_ns: i64) {
        self.count(address, 1, 0, unix_ns).into_iter().for_each(|slot| slot.lose(Loss::Undecodable, 1));
    }

    #[inline]
    pub fn lose(&self, address: &[u8; 16], loss: Loss, count: u64) {
        self.slot(address).into_iter().for_each(|slot| slot.lose(loss, count));
    }

    #[inline]
    fn tag(&self, address: u128) -> u64 {
        self.hasher.hash_one(address) | 1
    }

    #[inline]
    fn at(&self, index: usize) -> Option<Slot<'_>> {
        self.words.as_chunks().0.get(index).map(Slot)
    }

    /// Finds or claims the slot of `address`.
    #[inline]
    pub(super) fn slot(&self, address: &[u8; 16]) -> Option<Slot<'_>> {
        let address = u128::from_ne_bytes(*address);
        let tag = self.tag(address);
        let start = (((tag >> 32) * self.start_count) >> 32) as usize;
        if self.tags.get(start)?.load(Relaxed) == tag { self.at(start) } else { self.probe(address, tag, start) }
    }

    #[inline(never)]
    fn probe(&self, address: u128, tag: u64, start: usize) -> Option<Slot<'_>> {
        let tags: &[AtomicU64; PROBES] = self.tags.get(start..)?.first_chunk()?;
        if let Some(found) = tags.iter().position(|known| known.load(Relaxed) == tag) {
            return self.at(start + found);
        }
        let claim = |known: &AtomicU64| {
            known.load(Relaxed) == FREE && known.compare_exchange(FREE, tag, Relaxed, Relaxed).is_ok()
        };
        let slot = self.at(start + tags.iter().position(claim)?)?;
        self.claimed_count.fetch_add(1, Relaxed);
        slot.0[ADDRESS].store(address as u64, Relaxed);
        slot.0[ADDRESS + 1].store((address >> 64) as u64, Relaxed);
        Some(slot)
    }

    /// Calls `keep` with the index, address and contents of each claimed slot, and frees those for which it returns
    /// `false`.
    pub(super) fn retain(&self, mut keep: impl FnMut(usize, [u8; 16], Slot<'_>) -> bool) {
        let tags = if self.sender_count() > 0 { &self.tags[..] } else { &[] };
        for (index, known) in tags.iter().enumerate() {
            let tag = known.load(Relaxed);
            let Some(slot) = (tag != FREE).then(|| self.at(index)).flatten() else { continue };
            let address =
                u128::from(slot.0[ADDRESS].load(Relaxed)) | u128::from(slot.0[ADDRESS + 1].load(Relaxed)) << 64;
            // The address does not match while the slot is being claimed.
            if self.tag(address) == tag && !keep(index, address.to_ne_bytes(), slot) {
                known.store(FREE, Relaxed);
                self.claimed_count.fetch_sub(1, Relaxed);
            }
        }
    }

    /// Returns the number of messages since the last call whose senders found no slot.
    pub(super) fn take_unlisted(&self) -> u64 {
        self.unlisted_count.swap(0, Relaxed)
    }
}

impl Slot<'_> {
    #[inline]
    pub fn lose(self, loss: Loss, count: u64) {
        if count > 0 {
            self.0[LOSSES + loss as usize].fetch_add(count, Relaxed);
        }
    }

    /// Returns whether the list wants a sample of this sender's next message.
    #[inline]
    pub(crate) fn wants_sample(self) -> bool {
        self.0[SAMPLE_STATE].load(Relaxed) == WANTED
    }

    pub(crate) fn put_sample(self, sample: SenderSample<'_>) {
        // Acquire: pairs with the Release in `request_sample`.
        if self.0[SAMPLE_STATE].compare_exchange(WANTED, WRITING, Acquire, Relaxed).is_ok() {
            for (word, part) in self.0[HOSTNAME..].iter().zip(sample.hostname.chunks(8)) {
                let mut bytes = [0; 8];
                bytes[..part.len()].copy_from_slice(part);
                word.store(u64::from_ne_bytes(bytes), Relaxed);
            }
            self.0[CLOCK_OFFSET_NS].store(sample.clock_offset_ns.unwrap_or(NO_OFFSET) as u64, Relaxed);
            let state = READY + sample.hostname.len().min(HOSTNAME_BYTES_MAX) as u64;
            // Release: pairs with the Acquire in `take_sample`.
            self.0[SAMPLE_STATE].store((sample.uncorrected_seconds as u64) << 32 | state, Release);
        }
    }

    pub(super) fn take_sample(self) -> Option<Sample> {
        let state = self.0[SAMPLE_STATE].load(Acquire).checked_sub(READY)?;
        let bytes = self.0[HOSTNAME..].iter().flat_map(|word| word.load(Relaxed).to_ne_bytes());
        let sample = Sample {
            hostname: bytes.take(state as u32 as usize).collect(),
            clock_offset_ns: Some(self.0[CLOCK_OFFSET_NS].load(Relaxed) as i64).filter(|ns| *ns != NO_OFFSET),
            uncorrected_seconds: (state >> 32) as i32,
        };
        self.0[SAMPLE_STATE].store(IDLE, Relaxed);
        Some(sample)
    }

    pub(super) fn request_sample(self) {
        // This fails if a sample is already on its way.
        let _ = self.0[SAMPLE_STATE].compare_exchange(IDLE, WANTED, Release, Relaxed);
    }

    /// Empties the slot's counts. Returns `None` if there were none.
    pub(super) fn take(self) -> Option<Tally> {
        let take = |index: usize| if self.0[index].load(Relaxed) == 0 { 0 } else { self.0[index].swap(0, Relaxed) };
        let (counts, losses) = (take(COUNTS), std::array::from_fn(|index| take(LOSSES + index)));
        let (messages, records) = (counts >> 32, counts & u64::from(u32::MAX));
        let tally = Tally { messages, records, last_ns: self.0[LAST_NS].load(Relaxed) as i64, losses };
        (counts != 0 || losses != [0; 4]).then_some(tally)
    }
}
