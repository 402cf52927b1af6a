//! One ring of records, with one writer and any number of readers that the writer does not know.
//!
//! A position counts bytes since the file was created, and never wraps. The ring stores it at `position % size`.
//!
//! - **Overload**: the writer overwrites the oldest records. A reader that was overrun resumes at the newest one.
//! - **Invariant**: the writer claims bytes before it changes them, and a reader checks the claim after it has copied
//!   them. A reader therefore never returns a torn record, even if the writer is killed.

use super::atomic::{AtomicU64, Ordering, fence};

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
    /// The index of the ring. Events are in order only within a ring.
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
    pub id: Option<[u8; 16]>,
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
    pub fn record_bytes_max(self) -> usize {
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
    /// Never beyond the end of the ring's current lap.
    claimed: u64,
    count: u64,
    newest: u64,
}

impl WriteCursor {
    /// Appends a record, which readers see after [`publish`](Self::publish). Returns `false` if it had to be emptied.
    #[inline(always)]
    pub fn write(&mut self, ring: Ring<'_>, record: Record<'_>) -> bool {
        let Record { mut body, mut topic_bytes, id, arrival_ns } = record;
        let head_bytes = head_bytes(id.is_some());
        let body_bytes_max = ring.record_bytes_max() - head_bytes;
        let fits = body.len() <= body_bytes_max;
        if !fits {
            std::hint::cold_path();
            topic_bytes = if usize::from(topic_bytes) <= body_bytes_max { topic_bytes } else { 0 };
            body = &body[..topic_bytes.into()];
        }
        let bytes = head_bytes + body.len().next_multiple_of(8);
        if self.end + bytes as u64 > self.claimed {
            self.claim(ring, bytes as u64);
        }
        let (head, rest) = ring.rest(self.end)[..bytes / 8].split_at(head_bytes / 8);
        let flags = if id.is_some() { HAS_ID } else { 0 } | if fits { 0 } else { TOO_LARGE };
        let payload_bytes = body.len() - usize::from(topic_bytes);
        head[0].store(flags | u64::from(topic_bytes) << 32 | payload_bytes as u64, Ordering::Relaxed);
        head[1].store(self.count, Ordering::Relaxed);
        head[2].store(arrival_ns, Ordering::Relaxed);
        id.iter().for_each(|id| store_bytes(&head[3..], id));
        store_bytes(rest, body);
        self.newest = self.end;
        self.end += bytes as u64;
        self.count += 1;
        fits
    }

    /// Claims `bytes` in one piece, and some more, so that the claim stays in the readers' caches.
    #[cold]
    fn claim(&mut self, ring: Ring<'_>, bytes: u64) {
        // A burst can be larger than the ring, and must not overwrite the record at which readers resume.
        self.publish(ring);
        let rest = ring.rest(self.end);
        let rest_bytes = 8 * rest.len() as u64;
        let needs_padding = bytes > rest_bytes;
        self.end += if needs_padding { rest_bytes } else { 0 };
        self.claimed = (self.end + bytes + ring.bytes() / 64).min((self.end + 1).next_multiple_of(ring.bytes()));
        // Release: a reader that sees this claim also sees `NEWEST`. The fence pairs with that in `read`: a reader that
        // has copied a later store also sees this claim.
        ring.control[CLAIMED].store(self.claimed, Ordering::Release);
        fence(Ordering::Release);
        if needs_padding {
            rest[0].store(PADDING, Ordering::Relaxed);
        }
    }

    #[inline]
    pub fn publish(&self, ring: Ring<'_>) {
        // Release: paired with `load_acquire`. A reader that sees one of these also sees those before it.
        ring.control[END].store(self.end, Ordering::Release);
        ring.control[COUNT].store(self.count, Ordering::Release);
        ring.control[NEWEST].store(self.newest, Ordering::Release);
    }
}

/// Stores `bytes`, and fills the last word with zeros.
#[inline(always)]
fn store_bytes(words: &[AtomicU64], bytes: &[u8]) {
    let (whole, tail) = bytes.as_chunks();
    words.iter().zip(whole).for_each(|(word, chunk)| word.store(u64::from_le_bytes(*chunk), Ordering::Relaxed));
    if let Some(word) = words.get(whole.len()) {
        let last = match bytes.last_chunk() {
            Some(chunk) => u64::from_le_bytes(*chunk) >> (64 - 8 * tail.len()),
            None => tail.iter().rev().fold(0, |last, byte| last << 8 | u64::from(*byte)),
        };
        word.store(last, Ordering::Relaxed);
    }
}

/// A ring contains a size or a position that no writer stores.
#[derive(Debug)]
pub struct Corrupt;

/// A reader's state of a ring. The default starts at the ring's first record.
#[derive(Clone, Default)]
pub struct ReadCursor {
    position: u64,
    /// The last value of `END` that was loaded.
    end: u64,
    /// The sequence number of the next record.
    pub sequence: u64,
}

impl ReadCursor {
    /// Returns a cursor after the records that have been published.
    pub fn after_newest(ring: Ring<'_>) -> Self {
        let position = load_acquire(&ring.control[NEWEST]);
        Self { position, end: 0, sequence: ring.count() }
    }

    /// Copies the next record to `copy`, which must hold the largest. Returns the number of records that were missed
    /// before it, or `None` if there is no record.
    #[inline]
    pub fn read(&mut self, ring: Ring<'_>, copy: &mut [[u8; 8]]) -> Result<Option<u64>, Corrupt> {
        loop {
            if self.position >= self.end {
                self.end = load_acquire(&ring.control[END]);
                if self.position >= self.end {
                    return Ok(None);
                }
            }
            let rest = ring.rest(self.position);
            let first = rest[0].load(Ordering::Relaxed);
            let is_padding = first & PADDING != 0;
            let count = if is_padding { rest.len() } else { Layout::of(first).end.div_ceil(8) };
            let fits = count <= rest.len() && (is_padding || count <= copy.len());
            if fits && !is_padding {
                copy[0] = first.to_le_bytes();
                for (chunk, word) in copy[1..count].iter_mut().zip(&rest[1..]) {
                    *chunk = word.load(Ordering::Relaxed).to_le_bytes();
                }
            }
            // Acquire: paired with the fence in `claim`.
            fence(Ordering::Acquire);
            if load_acquire(&ring.control[CLAIMED]).wrapping_sub(self.position) > ring.bytes() {
                let newest = load_acquire(&ring.control[NEWEST]);
                self.position = Some(newest).filter(|newest| *newest > self.position).ok_or(Corrupt)?;
                continue;
            }
            if !fits || 8 * count as u64 > self.end - self.position {
                return Err(Corrupt);
            }
            self.position += 8 * count as u64;
            // A lower number belongs to a record that was published before this reader joined.
            let sequence = u64::from_le_bytes(copy[1]);
            if !is_padding && let Some(missed) = sequence.checked_sub(self.sequence) {
                self.sequence = sequence.wrapping_add(1);
                return Ok(Some(missed));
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

impl<'a> Event<'a> {
    /// Returns the event in a record that [`ReadCursor::read`] has copied.
    #[inline]
    pub(super) fn of(copy: &'a [[u8; 8]], ring: usize) -> Self {
        let [first, sequence, arrival_ns] = [0, 1, 2].map(|index| u64::from_le_bytes(copy[index]));
        let Layout { topic, payload, end } = Layout::of(first);
        let bytes = copy.as_flattened();
        Self {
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
