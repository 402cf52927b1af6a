//! Tracks the sequence numbers of a feed, which is a set of inputs with the same topic and id options.
//!
//! A feed has one *stream* of numbers, or one per sender. A stream arrives over *paths*, one for each input and sender
//! address. Resets are detected per path, because at the stream level a lagging path looks like a reset. A reset starts
//! a new *session* of the stream.
//!
//! - **Threads**: all ingest agents that receive the feed share its state through atomics.
//! - **Out**: [`Note`]s, which the control thread [reviews](Feed::review). A feed without gaps produces none.
//! - **Overload**: memory is fixed. If the sender table or the note queue is full, messages are counted as untracked.
//! - **Invariant**: a stream's highest position changes only by compare-and-swap, so each gap and each reset is
//!   reported once. The other values are hints, accessed with Relaxed.

mod gaps;
mod snapshot;
mod table;
#[cfg(test)]
mod tests;

use std::hash::{BuildHasher, RandomState};
use std::sync::Mutex;
use std::sync::atomic::Ordering::{AcqRel, Acquire, Relaxed};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64};
use std::sync::mpsc::{SyncSender, sync_channel};

use eventstream_config::{Input, SequenceFormat};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use self::gaps::OpenGaps;
pub use self::gaps::Review;
pub(super) use self::snapshot::FeedSnapshot;
use self::table::Table;

/// Capacity of a feed's tables of paths and of senders.
const SENDERS_MAX: usize = 4096;
/// Capacity of the note queue. This allows 80,000 gaps and late messages per second at the default
/// `control.evaluate_ms`.
const NOTES_MAX: usize = 8192;
/// Tolerance used by the reset detection heuristics. Two sequence numbers are considered close if they differ by no
/// more than this.
const NEAR: u64 = 64;
/// Maximum reordering distance. If a sender's sequence number jumps backward by more than this, it is treated as a
/// reset.
const REORDER_MAX: u64 = 1024;
/// Maximum distance by which a newly seen path (an input and sender address) may lag behind the highest sequence
/// number. A larger lag is treated as a reset.
const LAG_MAX: u64 = 1 << 16;
/// Maximum size of a gap. A larger forward jump in the sequence number is treated as a reset.
const GAP_MAX: u64 = 1 << 24;
/// Maximum width of a tracked sequence number, in bits. Wider numbers are truncated, which leaves room in a `Position`
/// for the wrap-around count and the session number.
const MODULUS_BITS_MAX: u32 = 40;
const MODULUS_DIGITS_MAX: u32 = 12;
/// Number of sequence numbers tracked in each 64-bit word of `Feed::seen`. The low half of a word is a bitmap, and the
/// high half is a tag that identifies the range of numbers.
const WORD_NUMBERS: u64 = 32;

/// A position in a sequence. The low 48 bits are the sequence number, extended to count wrap-arounds. The high bits are
/// the session number, which increases at each reset. Zero means that no position is set.
type Position = u64;
const SESSION_SHIFT: u32 = 48;

const fn session(position: Position) -> u16 {
    (position >> SESSION_SHIFT) as u16
}

const fn offset(position: Position) -> u64 {
    position & ((1 << SESSION_SHIFT) - 1)
}

/// Returns the start of the session after the one that contains `position`. Only the session number is set in the
/// result. A sequence number must be added to make it a valid position.
const fn next_session(position: Position) -> u64 {
    (session(position).wrapping_add(1) as u64) << SESSION_SHIFT
}

#[derive(Debug, Default)]
struct Stream {
    /// The highest position seen. Only its session number is set until the session's first message arrives.
    highest: AtomicU64,
    /// The highest position of the previous session.
    previous: AtomicU64,
    /// The position after the newest gap. Messages at or beyond it cannot fill a gap.
    gap_end: AtomicU64,
    /// Whether two consecutive sequence numbers have been received in this session.
    is_sequential: AtomicBool,
}

#[derive(Debug, Default)]
struct Path {
    first: AtomicU64,
    highest: AtomicU64,
    /// Hashes of the first payloads in the session, or zero if unset.
    ///
    /// After a short session, a reset moves the sequence number back only slightly. Comparing payload hashes
    /// distinguishes such a reset from a duplicate.
    fingerprints: [AtomicU32; 8],
}

impl Path {
    fn fingerprint_at(&self, position: Position) -> Option<&AtomicU32> {
        self.fingerprints.get(usize::try_from(position.checked_sub(self.first.load(Relaxed))?).ok()?)
    }

    fn record(&self, position: Position, payload: &[u8], is_start: bool) {
        let highest = self.highest.load(Relaxed);
        if is_start || highest == 0 || session(highest) != session(position) {
            self.fingerprints.iter().for_each(|fingerprint| fingerprint.store(0, Relaxed));
            self.first.store(position, Relaxed);
            self.highest.store(position, Relaxed);
        } else if position > highest {
            self.highest.store(position, Relaxed);
        }
        if let Some(known) = self.fingerprint_at(position).filter(|known| known.load(Relaxed) == 0) {
            known.store(fingerprint(payload), Relaxed);
        }
    }
}

fn fingerprint(payload: &[u8]) -> u32 {
    xxh3_64(payload) as u32 | 1
}

/// Classification of a message relative to its stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Start,
    Reset,
    Ahead(Position),
    /// A duplicate or late message, possibly from the previous session.
    Behind(Position),
    /// A late message from before the last reset, received on a path that has already delivered messages from after the
    /// reset.
    Straggler(Position),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NoteKind {
    /// The positions between `highest` and `position` were skipped.
    Gap,
    /// `position` arrived late.
    Fill,
    Reset,
}

/// A report of a gap, a late message or a reset, sent to the control thread.
#[derive(Clone, Copy, Debug)]
struct Note {
    kind: NoteKind,
    stream: usize,
    /// The stream's highest position before the message.
    highest: Position,
    position: Position,
    /// The sequence number as it was sent.
    number: u64,
    address: [u8; 16],
}

/// The sequence state that the inputs of one feed share.
#[derive(Debug)]
pub struct Feed {
    format: SequenceFormat,
    /// Whether the sequence number format was guessed rather than configured. If so, nothing is reported until
    /// consecutive numbers have been received in the session.
    is_guessed: bool,
    is_per_sender: bool,
    modulus: u64,
    /// A random seed. It prevents senders from provoking hash collisions, and makes session ids differ from those of
    /// feeds that this one does not continue. It is constant once agents use the feed.
    nonce: AtomicU64,
    streams: Table<Stream>,
    paths: Table<Path>,
    /// For each stream, a bitmap of recently received positions. It is only used to avoid redundant reports to the
    /// control thread, so losing a bit is harmless.
    seen: Box<[AtomicU64]>,
    words_per_stream: usize,
    notes: SyncSender<Note>,
    untracked: AtomicU64,
    has_lost_fill: AtomicBool,
    /// Locked by the control thread only.
    gaps: Mutex<OpenGaps>,
}

/// Returns whether two inputs belong to one feed.
pub(super) fn is_same_feed(one: &Input, other: &Input) -> bool {
    let key = |input: &Input| {
        let options = input.id_options;
        (input.id.and_then(|id| options.sequence_bytes(id)), options.is_per_sender(), options.sequence, options.reset)
    };
    one.topic == other.topic && key(one) == key(other)
}

impl Feed {
    /// Creates the feed for an input. Returns `None` if the input has no sequence numbers.
    pub(super) fn new(input: &Input) -> Option<Self> {
        let options = input.id_options;
        let bytes = u32::from(options.sequence_bytes(input.id?)?);
        let (streams, window) = if options.is_per_sender() { (SENDERS_MAX, REORDER_MAX / 2) } else { (1, LAG_MAX) };
        let words_per_stream = (window / WORD_NUMBERS) as usize;
        let (notes, receiver) = sync_channel(NOTES_MAX);
        Some(Self {
            format: options.sequence,
            is_guessed: options.sequence == SequenceFormat::Auto && !options.reset,
            is_per_sender: options.is_per_sender(),
            modulus: match options.sequence {
                SequenceFormat::Decimal => 10_u64.pow(bytes.min(MODULUS_DIGITS_MAX)),
                _ => 1 << (8 * bytes).min(MODULUS_BITS_MAX),
            },
            nonce: RandomState::new().hash_one(0_u8).into(),
            streams: Table::new(streams),
            paths: Table::new(SENDERS_MAX),
            seen: std::iter::repeat_with(AtomicU64::default).take(streams * words_per_stream).collect(),
            words_per_stream,
            notes,
            untracked: AtomicU64::new(0),
            has_lost_fill: AtomicBool::new(false),
            gaps: Mutex::new(OpenGaps::new(receiver)),
        })
    }

    /// Records a message whose id is `field`. `input_key` identifies the input that received it.
    ///
    /// Returns a value that is the same for all duplicates of the message, but differs when the sequence number is
    /// reused after a reset or wrap-around. Returns `None` if the message is untracked.
    #[inline]
    pub(super) fn observe(&self, input_key: u64, address: &[u8; 16], field: &[u8], payload: &[u8]) -> Option<u64> {
        let tracked = self.parse(field).and_then(|number| self.track(input_key, address, number, payload));
        if tracked.is_none() {
            self.untracked.fetch_add(1, Relaxed);
        }
        tracked
    }

    fn parse(&self, field: &[u8]) -> Option<u64> {
        let append = |number: u64, byte: &u8| number << 8 | u64::from(*byte);
        match self.format {
            SequenceFormat::Decimal => str::from_utf8(field.trim_ascii()).ok()?.parse().ok(),
            SequenceFormat::LittleEndian => Some(field.iter().rev().fold(0, append)),
            _ => Some(field.iter().fold(0, append)),
        }
    }

    fn track(&self, input_key: u64, address: &[u8; 16], number: u64, payload: &[u8]) -> Option<u64> {
        let nonce = self.nonce.load(Relaxed);
        let sender = xxh3_64_with_seed(address, nonce);
        let (index, stream) = self.streams.entry(if self.is_per_sender { sender } else { 0 })?;
        let (_, path) = self.paths.entry(sender ^ input_key)?;
        let reduced = number % self.modulus;
        // Acquire, here and on failure: paired with the swap below, which publishes `previous` and `gap_end`.
        let mut highest = stream.highest.load(Acquire);
        let (step, position) = loop {
            let step = self.classify(stream, path, highest, reduced, payload);
            // Start the session at an offset of one modulus, so that earlier numbers can still arrive.
            let position = match step {
                Step::Behind(position) | Step::Straggler(position) => break (step, position),
                Step::Start => highest + self.modulus + reduced,
                Step::Reset => {
                    stream.previous.store(highest, Relaxed);
                    next_session(highest) + self.modulus + reduced
                }
                Step::Ahead(position) => {
                    if position - highest > 1 {
                        stream.gap_end.fetch_max(position, Relaxed);
                    }
                    position
                }
            };
            match stream.highest.compare_exchange(highest, position, AcqRel, Acquire) {
                Ok(_) => break (step, position),
                Err(newer) => highest = newer,
            }
        };
        if !matches!(step, Step::Straggler(_)) {
            path.record(position, payload, matches!(step, Step::Start | Step::Reset));
        }
        let is_new = self.mark_seen(index, position, highest);
        let is_sequential = stream.is_sequential.load(Relaxed);
        let kind = match step {
            Step::Start | Step::Reset => {
                stream.is_sequential.store(false, Relaxed);
                (step == Step::Reset).then_some(NoteKind::Reset)
            }
            Step::Ahead(_) if position - highest > 1 => Some(NoteKind::Gap),
            Step::Ahead(_) => {
                if !is_sequential {
                    stream.is_sequential.store(true, Relaxed);
                }
                None
            }
            _ => (is_new && position < stream.gap_end.load(Relaxed)).then_some(NoteKind::Fill),
        };
        // A fill may belong to the previous session, which was sequential.
        let is_wanted = |kind: &NoteKind| {
            is_sequential || !self.is_guessed || (*kind == NoteKind::Fill && session(position) != session(highest))
        };
        if let Some(kind) = kind.filter(is_wanted) {
            self.send(Note { kind, stream: index, highest, position, number, address: *address });
        }
        Some(xxh3_64_with_seed(&position.to_le_bytes(), nonce.wrapping_add(index as u64)))
    }

    /// Unwraps a sequence number to the position nearest `reference`, using serial number arithmetic (RFC 1982).
    fn nearest(&self, reference: Position, reduced: u64) -> Position {
        let ahead = (reduced + self.modulus - offset(reference) % self.modulus) % self.modulus;
        reference.wrapping_add(ahead).wrapping_sub(if ahead > self.modulus / 2 { self.modulus } else { 0 })
    }

    fn classify(&self, stream: &Stream, path: &Path, highest: Position, reduced: u64, payload: &[u8]) -> Step {
        if offset(highest) == 0 {
            return Step::Start;
        }
        let (position, own) = (self.nearest(highest, reduced), path.highest.load(Relaxed));
        let previous = stream.previous.load(Relaxed);
        let is_previous = |other: Position| other != 0 && session(other).wrapping_add(1) == session(highest);
        if own == 0 {
            if highest.saturating_sub(position) > LAG_MAX {
                return Step::Reset;
            }
        } else if session(own) == session(highest) {
            if self.is_restart(path, position, payload) {
                return Step::Reset;
            }
            let is_young = own.wrapping_sub(path.first.load(Relaxed)) <= NEAR;
            if position.saturating_sub(highest) > NEAR && is_young && is_previous(previous) {
                let old = self.nearest(previous, reduced);
                if old.abs_diff(previous) <= NEAR {
                    return Step::Straggler(old);
                }
                // The old numbers continue, so a stray message caused the reset. Nothing in between is missing.
                if old.wrapping_sub(previous) <= REORDER_MAX {
                    return Step::Reset;
                }
            }
        } else if is_previous(own) {
            // Another path has detected a reset. This path is either still in the old session, or has reached the new
            // one.
            let old = self.nearest(own, reduced);
            let continues = old <= previous && old.abs_diff(own) <= NEAR;
            if (continues || old.abs_diff(previous) < position.abs_diff(highest))
                && !self.is_restart(path, old, payload)
            {
                return Step::Behind(old);
            }
        }
        match position.saturating_sub(highest) {
            0 => Step::Behind(position),
            step if step > GAP_MAX.min(self.modulus / 4) => Step::Reset,
            _ => Step::Ahead(position),
        }
    }

    /// Returns whether a message indicates that its sender has restarted the sequence, as opposed to being late or a
    /// duplicate.
    fn is_restart(&self, path: &Path, position: Position, payload: &[u8]) -> bool {
        let back = path.highest.load(Relaxed).saturating_sub(position);
        if back == 0 {
            return false;
        }
        if back > REORDER_MAX.min(self.modulus / 4) {
            return true;
        }
        match path.fingerprint_at(position).map(|known| known.load(Relaxed)) {
            Some(0) => false,
            Some(known) => back > NEAR || known != fingerprint(payload),
            None => back > NEAR && position < path.first.load(Relaxed),
        }
    }

    /// Marks a position as seen. Returns false only if the position is known to have been seen before.
    fn mark_seen(&self, stream: usize, position: Position, highest: Position) -> bool {
        let block = position / WORD_NUMBERS;
        let word = &self.seen[stream * self.words_per_stream + (block as usize & (self.words_per_stream - 1))];
        // Use a multiplicative hash, so that tags from different sessions do not collide systematically.
        let tag = block.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32 << 32;
        let (bit, bits) = (1 << (position % WORD_NUMBERS), word.load(Relaxed));
        if (bits ^ tag) >> 32 == 0 {
            if bits & bit != 0 {
                return false;
            }
            word.store(bits | bit, Relaxed);
        } else if highest.saturating_sub(position) / WORD_NUMBERS < self.words_per_stream as u64 - 1 {
            word.store(tag | bit, Relaxed);
        }
        true
    }

    /// Queues a note for the control thread. The receiver never blocks, so `try_send` takes no lock to wake it.
    #[cold]
    fn send(&self, note: Note) {
        if self.notes.try_send(note).is_err() {
            self.untracked.fetch_add(1, Relaxed);
            self.has_lost_fill.fetch_or(note.kind == NoteKind::Fill, Relaxed);
        }
    }
}
