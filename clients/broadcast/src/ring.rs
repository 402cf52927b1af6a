//! One ring of records, with one writer and any number of readers that the writer does not know.
//!
//! A position counts bytes since the file was created, and never wraps. The ring stores it at `position % size`.
//!
//! - **Overload**: the writer overwrites the oldest records. A reader that was overrun resumes at the newest one.
//! - **Invariant**: the writer claims bytes before it changes them, and a reader checks the claim after it has copied
//!   them. A reader therefore never returns a torn record, even if the writer is killed.

use std::ops::Range;

use super::atomic::{AtomicU64, Ordering, fence};
use super::prefetch::{prefetch, prefetch_for_write};

/// Number of words before a ring's records. `CLAIMED` rarely changes, so it has its own cache lines.
pub const CONTROL_WORDS: usize = 32;
/// The position below which the writer may be changing bytes.
const CLAIMED: usize = 0;
/// The position after the last published record.
const END: usize = 16;
/// The number of published records.
const COUNT: usize = 17;
/// The position of the last published record.
const NEWEST: usize = 18;

/// The flags in a record's first word. Padding has only that word, and extends to the end of the ring.
const PADDING: u64 = 1 << 48;
const HAS_ID: u64 = 1 << 49;
const TOO_LARGE: u64 = 1 << 50;

/// Distance at which the writer prefetches. A ring is larger than a core's cache, and its readers share its lines.
const PREFETCH_BYTES: usize = 2048;
/// Number of words that the writer copies without a loop.
const UNROLLED_WORDS: usize = 8;
/// Number of words that a reader copies at once, unless a single record has more.
const CHUNK_WORDS: usize = 512;

/// An event in a broadcast buffer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Event<'a> {
    /// The topic, in UTF-8.
    pub topic: &'a [u8],
    /// The payload. That of a decoded record is JSON.
    pub payload: &'a [u8],
    /// The id, if the event has one.
    pub id: Option<[u8; 16]>,
    /// The time at which the engine read the event, in nanoseconds since 1970.
    pub arrival_ns: u64,
    /// The index of the ring. The order of events is guaranteed only within a ring.
    pub ring: usize,
    /// The event's number in its ring, which starts at 0 in each run of the engine.
    pub sequence: u64,
    /// Whether the payload was left out, because the event is larger than a quarter of the ring.
    pub is_too_large: bool,
}

/// An event to write.
#[derive(Clone, Copy)]
#[doc(hidden)]
pub struct Record<'a> {
    /// The topic, followed by the payload.
    pub body: &'a [u8],
    pub topic_bytes: u16,
    pub id: Option<&'a [u8; 16]>,
    pub arrival_ns: u64,
}

#[derive(Clone, Copy)]
pub struct Ring<'a> {
    control: &'a [AtomicU64; CONTROL_WORDS],
    /// Its length is a power of two.
    data: &'a [AtomicU64],
}

impl<'a> Ring<'a> {
    #[inline]
    pub fn new(words: &'a [AtomicU64]) -> Self {
        let (control, data) = words.split_first_chunk().expect("a ring has control words");
        Self { control, data }
    }

    #[inline]
    fn bytes(self) -> u64 {
        8 * self.data.len() as u64
    }

    /// Returns the size of the largest record. With this limit, the newest published record is never claimed.
    #[inline]
    fn record_bytes_max(self) -> usize {
        8 * self.data.len() / 4
    }

    /// Returns the words from `position` to the end of the ring.
    #[inline]
    fn rest(self, position: u64) -> &'a [AtomicU64] {
        &self.data[(position / 8) as usize & (self.data.len() - 1)..]
    }

    pub fn count(self) -> u64 {
        load_acquire(&self.control[COUNT])
    }
}

/// Pairs with the writer's Release stores. Rust allows only relaxed loads on memory that is mapped read-only.
#[inline]
pub fn load_acquire(word: &AtomicU64) -> u64 {
    let value = word.load(Ordering::Relaxed);
    fence(Ordering::Acquire);
    value
}

/// Returns the size of a record's fields before its topic.
#[inline]
const fn head_bytes(has_id: bool) -> usize {
    if has_id { 40 } else { 24 }
}

/// The writer's state of a ring.
#[derive(Default)]
pub struct WriteCursor {
    end: u64,
    /// A multiple of 8, and never beyond the end of the ring's current lap.
    claimed: u64,
    count: u64,
}

impl WriteCursor {
    /// Appends and publishes a record. Returns whether it was too large.
    pub fn write(&mut self, ring: Ring<'_>, mut record: Record<'_>) -> bool {
        let head_bytes = head_bytes(record.id.is_some());
        let body_bytes_max = ring.record_bytes_max() - head_bytes;
        let is_too_large = record.body.len() > body_bytes_max;
        if is_too_large {
            record.topic_bytes = if usize::from(record.topic_bytes) <= body_bytes_max { record.topic_bytes } else { 0 };
            record.body = &record.body[..record.topic_bytes.into()];
        }
        let bytes = (head_bytes + record.body.len().next_multiple_of(8)) as u64;
        if self.end + bytes > self.claimed {
            self.claim(ring, bytes);
        }
        let mut batch = self.batch(ring);
        batch.push_with(record, if is_too_large { TOO_LARGE } else { 0 });
        self.publish(ring, batch);
        is_too_large
    }

    /// Starts a batch in the bytes that are already claimed.
    #[inline(always)]
    pub fn batch<'a>(&self, ring: Ring<'a>) -> Batch<'a> {
        let free = &ring.rest(self.end)[..(self.claimed - self.end) as usize / 8];
        Batch { free, newest_words: 0, count: self.count }
    }

    /// Publishes the last batch, and returns its number of records.
    #[inline(always)]
    pub fn publish(&mut self, ring: Ring<'_>, batch: Batch<'_>) -> u64 {
        let count = batch.count - self.count;
        if count > 0 {
            self.end = self.claimed - 8 * batch.free.len() as u64;
            self.count = batch.count;
            // Release: paired with `load_acquire`. A reader that sees one of these also sees those before it.
            ring.control[END].store(self.end, Ordering::Release);
            ring.control[COUNT].store(self.count, Ordering::Release);
            ring.control[NEWEST].store(self.end - 8 * batch.newest_words as u64, Ordering::Release);
        }
        count
    }

    /// Claims `bytes` in one piece, and some more, so that the claim stays in the readers' caches.
    #[cold]
    fn claim(&mut self, ring: Ring<'_>, bytes: u64) {
        let rest = ring.rest(self.end);
        let rest_bytes = 8 * rest.len() as u64;
        let needs_padding = bytes > rest_bytes;
        self.end += if needs_padding { rest_bytes } else { 0 };
        let extra_words = ring.data.len() as u64 / 64;
        self.claimed = (self.end + bytes + 8 * extra_words).min((self.end + 1).next_multiple_of(ring.bytes()));
        // Release: a reader that sees this claim also sees `NEWEST`. The fence pairs with that in `read`: a reader that
        // has copied a later store also sees this claim.
        ring.control[CLAIMED].store(self.claimed, Ordering::Release);
        fence(Ordering::Release);
        if needs_padding {
            rest[0].store(PADDING, Ordering::Relaxed);
        }
    }
}

/// Records that are being written. It is separate from the cursor, so that it can stay in registers.
#[doc(hidden)]
pub struct Batch<'a> {
    /// The rest of the claim. It never has space for a record that is too large.
    free: &'a [AtomicU64],
    newest_words: usize,
    count: u64,
}

impl Batch<'_> {
    /// Appends a record. Returns `false`, and does nothing, if it needs a new claim.
    #[inline(always)]
    pub fn push(&mut self, record: Record<'_>) -> bool {
        self.push_with(record, 0)
    }

    #[inline(always)]
    fn push_with(&mut self, Record { body, topic_bytes, id, arrival_ns }: Record<'_>, flags: u64) -> bool {
        let payload_bytes = body.len() - usize::from(topic_bytes);
        let first = flags | u64::from(topic_bytes) << 32 | payload_bytes as u64;
        match id {
            None => self.push_words([first, self.count, arrival_ns], body),
            Some(id) => {
                let id = u128::from_le_bytes(*id);
                self.push_words([first | HAS_ID, self.count, arrival_ns, id as u64, (id >> 64) as u64], body)
            }
        }
    }

    #[inline(always)]
    fn push_words<const HEAD_WORDS: usize>(&mut self, head: [u64; HEAD_WORDS], body: &[u8]) -> bool {
        let Some((words, rest)) = self.free.split_at_checked((8 * HEAD_WORDS + body.len() + 7) >> 3) else {
            return false;
        };
        prefetch_for_write(words.as_ptr().addr() + PREFETCH_BYTES);
        self.free = rest;
        self.newest_words = words.len();
        self.count += 1;
        words.iter().zip(head).for_each(|(word, value)| word.store(value, Ordering::Relaxed));
        store_bytes(&words[HEAD_WORDS..], body);
        true
    }
}

/// Stores `bytes`, and fills the last word with zeros.
#[inline(always)]
fn store_bytes(words: &[AtomicU64], bytes: &[u8]) {
    let Some(tail) = bytes.last_chunk() else {
        std::hint::cold_path();
        let short = bytes.iter().rev().fold(0, |word, byte| word << 8 | u64::from(*byte));
        return words.iter().for_each(|word| word.store(short, Ordering::Relaxed));
    };
    let chunks = bytes.as_chunks().0;
    let whole = &words[..chunks.len()];
    let last = u64::from_le_bytes(*tail) >> (8 * (bytes.len().wrapping_neg() % 8));
    words.last().iter().for_each(|word| word.store(last, Ordering::Relaxed));
    let store = |index: usize| whole[index].store(u64::from_le_bytes(chunks[index]), Ordering::Relaxed);
    // For a small event, the setup of an unrolled loop would take longer than the copy.
    (0..UNROLLED_WORDS).take_while(|index| *index < whole.len()).for_each(store);
    if whole.len() > UNROLLED_WORDS {
        store_words(&whole[UNROLLED_WORDS..], &chunks[UNROLLED_WORDS..]);
    }
}

#[inline(never)]
fn store_words(words: &[AtomicU64], chunks: &[[u8; 8]]) {
    words.iter().zip(chunks).for_each(|(word, chunk)| word.store(u64::from_le_bytes(*chunk), Ordering::Relaxed));
}

/// A ring contains a size or a position that no writer stores.
#[derive(Debug)]
#[non_exhaustive]
pub struct Corrupt;

/// A reader's copy of a part of a ring. Its last record may be incomplete.
#[derive(Default)]
pub struct Chunk {
    /// It grows to the size of the largest record.
    words: Vec<[u8; 8]>,
    unread: Range<usize>,
    /// The start of the record that was last returned.
    current: usize,
    /// The address of the ring's next chunk, if that has been published.
    upcoming: Option<usize>,
}

impl Chunk {
    /// Returns the next record, if the chunk has all of it.
    #[inline]
    fn next_record(&self) -> Option<&[[u8; 8]]> {
        let unread = &self.words[self.unread.clone()];
        let first = Some(u64::from_le_bytes(*unread.first()?)).filter(|first| first & PADDING == 0)?;
        unread.get(..Layout::of(first).end.div_ceil(8))
    }

    /// Returns the arrival time of the next record, if the chunk has all of it.
    #[inline]
    pub fn next_arrival_ns(&self) -> Option<u64> {
        self.next_record().map(|record| u64::from_le_bytes(record[2]))
    }

    /// Returns the event to which [`ReadCursor::advance`] has moved.
    #[inline]
    pub fn event(&self, ring: usize) -> Event<'_> {
        let record = &self.words[self.current..];
        let [first, sequence, arrival_ns] = [0, 1, 2].map(|index| u64::from_le_bytes(record[index]));
        let Layout { topic, payload, end } = Layout::of(first);
        let bytes = record.as_flattened();
        Event {
            topic: &bytes[topic..payload],
            payload: &bytes[payload..end],
            id: bytes[head_bytes(false)..topic].try_into().ok(),
            arrival_ns,
            ring,
            sequence,
            is_too_large: first & TOO_LARGE != 0,
        }
    }
}

/// A reader's state of a ring. The default starts at the ring's first record.
#[derive(Clone, Default)]
pub struct ReadCursor {
    position: u64,
    /// The sequence number of the next record.
    pub sequence: u64,
}

impl ReadCursor {
    /// Returns a cursor after the records that have been published.
    pub fn after_newest(ring: Ring<'_>) -> Self {
        let position = load_acquire(&ring.control[NEWEST]);
        Self { position, sequence: ring.count() }
    }

    /// Copies at least the next record to `chunk`. Returns `false` if there is none.
    #[inline]
    pub fn copy(&mut self, ring: Ring<'_>, chunk: &mut Chunk) -> Result<bool, Corrupt> {
        chunk.unread = 0..0;
        loop {
            let published_bytes = load_acquire(&ring.control[END]).saturating_sub(self.position);
            if published_bytes == 0 {
                return Ok(false);
            }
            let rest = ring.rest(self.position);
            let first = rest[0].load(Ordering::Relaxed);
            let is_padding = first & PADDING != 0;
            let record_words = if is_padding { rest.len() } else { Layout::of(first).end.div_ceil(8) };
            let mut count = rest.len().min((published_bytes / 8) as usize);
            if !is_padding {
                count = count.min(record_words.max(CHUNK_WORDS)).min(ring.record_bytes_max() / 8);
                if chunk.words.len() < count.max(CHUNK_WORDS) {
                    chunk.words.resize(count.max(CHUNK_WORDS), [0; 8]);
                }
                chunk.words[0] = first.to_le_bytes();
                for (copy, word) in chunk.words[..count].iter_mut().zip(rest).skip(1) {
                    *copy = word.load(Ordering::Relaxed).to_le_bytes();
                }
            }
            // Acquire: paired with the fence in `claim`.
            fence(Ordering::Acquire);
            if load_acquire(&ring.control[CLAIMED]).wrapping_sub(self.position) > ring.bytes() {
                let newest = load_acquire(&ring.control[NEWEST]);
                self.position = Some(newest).filter(|newest| *newest > self.position).ok_or(Corrupt)?;
            } else if record_words > count {
                return Err(Corrupt);
            } else if is_padding {
                self.position += 8 * count as u64;
            } else {
                chunk.unread = 0..count;
                chunk.upcoming = (published_bytes >= 16 * count as u64).then_some(rest[count..].as_ptr().addr());
                return Ok(true);
            }
        }
    }

    /// Moves to the next record in the chunk that this cursor has copied. Returns the number of records that were
    /// missed before it, or `None` if the chunk has no complete record left, or the next arrived after `until_ns`.
    #[inline]
    pub fn advance(&mut self, chunk: &mut Chunk, until_ns: u64) -> Option<u64> {
        loop {
            let record = chunk.next_record().filter(|record| u64::from_le_bytes(record[2]) <= until_ns)?;
            let sequence = u64::from_le_bytes(record[1]);
            let record_words = record.len();
            chunk.upcoming.iter().for_each(|address| prefetch(address + 8 * chunk.unread.start));
            chunk.current = chunk.unread.start;
            chunk.unread.start += record_words;
            self.position += 8 * record_words as u64;
            // A lower number belongs to a record that was published before this reader joined.
            if let Some(missed) = sequence.checked_sub(self.sequence) {
                self.sequence = sequence.wrapping_add(1);
                return Some(missed);
            }
        }
    }
}

/// The offsets of a record's parts, in bytes.
struct Layout {
    topic: usize,
    payload: usize,
    end: usize,
}

impl Layout {
    #[inline]
    fn of(first: u64) -> Self {
        let topic = head_bytes(first & HAS_ID != 0);
        let payload = topic + usize::from((first >> 32) as u16);
        Self { topic, payload, end: payload + first as u32 as usize }
    }
}
