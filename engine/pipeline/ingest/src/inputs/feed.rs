//! Follows the sequence numbers of a *feed*: the inputs with the same topic and id options.
//!
//! A feed has one *stream* of numbers, or one per sender or key. A stream arrives over *paths*, one for each
//! input and sender address. A [reset](resets) starts a new *session* of the stream.
//!
//! - **Threads**: the ingest agents that receive the feed share its state through atomics.
//! - **Out**: [`Note`]s, which the control thread [reviews](Feed::review). A feed without gaps produces none.
//! - **Overload**: memory is fixed. If a table or the note queue is full, messages are counted as untracked.
//! - **Invariant**: a stream's highest position changes only by compare-and-swap, so each gap and each reset is
//!   reported once. The other values are hints, accessed with Relaxed.

mod fingerprints;
mod gaps;
mod holes;
mod path;
mod position;
mod resets;
mod snapshot;
mod stream;
mod table;
#[cfg(test)]
mod tests;
mod window;

use std::hash::{BuildHasher, RandomState};
use std::ops::Range;
use std::sync::Mutex;
use std::sync::atomic::Ordering::{AcqRel, Acquire, Relaxed};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::mpsc::{SyncSender, sync_channel};

use eventstream_config::{Input, KEY_BYTES_MAX, SequenceFormat};
use eventstream_core::memory::sparse_atomics;
use eventstream_core::runtime::clock::unix_now;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use self::fingerprints::Rings;
use self::gaps::OpenGaps;
pub use self::gaps::{GRACE_NS, Gap, Review, Stage, Subject};
use self::holes::Holes;
pub use self::path::PathLoss;
use self::path::{Context, Path};
use self::position::{Position, after_jump, generation, generation_at, may_repeat, next_generation, offset, session};
use self::resets::{GAP_MAX, LAG_MAX, REORDER_MAX, Step};
pub(super) use self::snapshot::FeedSnapshot;
use self::stream::Stream;
use self::table::Table;
use self::window::{WORD_NUMBERS, Window};

/// Capacity of a feed's tables of paths and of senders.
const SENDERS_MAX: usize = 4096;
/// Capacity of its table of keys. Each can have two paths.
const KEYS_MAX: usize = 16_384;
/// Capacity of the note queue. This allows 80,000 gaps and late messages per second at the default
/// `control.evaluate_ms`.
const NOTES_MAX: usize = 8192;
/// Maximum width of a tracked sequence number, in bits. Wider numbers are truncated, which leaves space in a `Position`
/// for the wrap-around count and the session number.
const MODULUS_BITS_MAX: u32 = 40;
const MODULUS_DIGITS_MAX: u32 = 12;

/// A numbered message.
pub(super) struct Message<'a> {
    /// Identifies the input that received it.
    pub input_key: u64,
    pub address: &'a [u8; 16],
    /// The key, if each has its own numbers.
    pub subject: &'a [u8],
    pub number: u64,
    /// The number of numbers that it uses up. A heartbeat has 0, and announces the next number.
    pub count: u64,
    pub payload: &'a [u8],
    /// Whether the number's field has only digits and spaces.
    pub is_text: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NoteKind {
    /// The positions between `highest` and `span` were skipped.
    Gap,
    /// The positions in `span` arrived late.
    Fill,
    Reset,
}

/// A report of a gap, a late message or a reset, sent to the control thread.
#[derive(Clone, Debug)]
struct Note {
    kind: NoteKind,
    stream: usize,
    /// The stream's highest position before the message.
    highest: Position,
    span: Range<Position>,
    /// The number at the start of `span`, as it was sent.
    number: u64,
    address: [u8; 16],
    subject: ([u8; KEY_BYTES_MAX], usize),
}

/// The settings of a feed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Rules {
    format: SequenceFormat,
    modulus: u64,
    /// Whether the ids may not be sequence numbers. If so, nothing is reported until consecutive numbers have been
    /// received in the session.
    is_guessed: bool,
    is_per_sender: bool,
    has_counts: bool,
    /// Whether each key has its own stream.
    has_subjects: bool,
    /// The `reset` setting. Without it, ids change only once a steady stream has been reset or has wrapped around.
    reset: Option<bool>,
    /// Whether other cluster nodes must make the same ids.
    is_replicated: bool,
    /// The number of streams and of paths for which the tables are made.
    capacities: [usize; 2],
}

/// The sequence state that the inputs of one feed share.
#[derive(Debug)]
pub struct Feed {
    rules: Rules,
    /// A random seed. It prevents senders from provoking hash collisions, and makes session ids differ from those of
    /// feeds that this one does not continue. It is constant once agents use the feed.
    nonce: AtomicU64,
    streams: Table<Stream>,
    paths: Table<Path>,
    rings: Rings,
    /// For each stream, a [`Window`] of the received positions. It is only used to avoid redundant reports to the
    /// control thread, so losing a bit is harmless.
    seen: Box<[AtomicU64]>,
    words_per_stream: usize,
    notes: SyncSender<Note>,
    untracked: AtomicU64,
    has_lost_fill: AtomicBool,
    has_changed_ids: AtomicBool,
    /// The session in which a new stream starts.
    first_session: AtomicU64,
    /// A data thread locks this only for a message that looks like a reset.
    holes: Mutex<Holes>,
    /// No data thread locks this.
    gaps: Mutex<OpenGaps>,
}

/// Returns whether two inputs belong to one feed.
pub(super) fn is_same_feed(one: &Input, other: &Input) -> bool {
    let bytes = |input: &Input| input.id.and_then(|id| input.id_options.sequence_bytes(id));
    one.topic == other.topic && bytes(one) == bytes(other) && one.id_options.is_like(other.id_options)
}

impl Feed {
    /// Creates the feed for an input. Returns `None` if the input has no sequence numbers.
    pub(super) fn new(input: &Input, is_replicated: bool) -> Option<Self> {
        let options = input.id_options;
        let bytes = u32::from(options.sequence_bytes(input.id?)?);
        let is_declared = options.sequence != SequenceFormat::Auto || options.count.is_some();
        Some(Self::with_rules(Rules {
            format: options.sequence,
            modulus: match options.sequence {
                SequenceFormat::Decimal => 10_u64.pow(bytes.min(MODULUS_DIGITS_MAX)),
                _ => 1 << options.bits.map_or(8 * bytes, u32::from).min(MODULUS_BITS_MAX),
            },
            is_guessed: !is_declared && options.reset != Some(true),
            is_per_sender: options.is_per_sender(),
            has_counts: options.count.is_some(),
            has_subjects: options.is_per_key(),
            reset: options.reset,
            is_replicated,
            capacities: match (options.is_per_key(), options.is_per_sender()) {
                (true, _) => [KEYS_MAX, 2 * KEYS_MAX],
                (false, true) => [SENDERS_MAX; 2],
                (false, false) => [1, SENDERS_MAX],
            },
        }))
    }

    fn with_rules(rules: Rules) -> Self {
        let [stream_count, path_count] = rules.capacities;
        let words_per_stream = (if stream_count > 1 { REORDER_MAX / 2 } else { LAG_MAX } / WORD_NUMBERS) as usize;
        let (notes, receiver) = sync_channel(NOTES_MAX);
        Self {
            rules,
            nonce: RandomState::new().hash_one(0_u8).into(),
            streams: Table::new(stream_count),
            paths: Table::new(path_count),
            rings: Rings::new(Table::<Path>::capacity(path_count)),
            seen: sparse_atomics(Table::<Stream>::capacity(stream_count) * words_per_stream),
            words_per_stream,
            notes,
            untracked: AtomicU64::new(0),
            has_lost_fill: AtomicBool::new(false),
            has_changed_ids: AtomicBool::new(false),
            first_session: AtomicU64::new(0),
            holes: Mutex::default(),
            gaps: Mutex::new(OpenGaps::new(receiver)),
        }
    }

    /// Reads a number in the feed's format.
    #[inline]
    pub(super) fn parse(&self, field: &[u8]) -> Option<u64> {
        let append = |number: u64, byte: &u8| number << 8 | u64::from(*byte);
        match self.rules.format {
            SequenceFormat::Decimal => str::from_utf8(field.trim_ascii()).ok()?.parse().ok(),
            SequenceFormat::LittleEndian => Some(field.iter().rev().fold(0, append)),
            _ => Some(field.iter().fold(0, append)),
        }
    }

    /// Records a message, or one whose numbers cannot be read. Returns the seed of its id, or `None` if it is untracked.
    /// The seed is the same for all copies of the message, but differs when its number is reused.
    #[inline]
    pub(super) fn observe(&self, message: Option<&Message<'_>>) -> Option<u64> {
        let tracked = message.filter(|message| message.count <= GAP_MAX).and_then(|message| self.track(message));
        if tracked.is_none() {
            self.untracked.fetch_add(1, Relaxed);
        }
        tracked
    }

    fn hash(&self, bytes: &[u8]) -> u64 {
        if bytes.is_empty() { 0 } else { xxh3_64_with_seed(bytes, self.nonce.load(Relaxed)) }
    }

    fn track(&self, message: &Message<'_>) -> Option<u64> {
        let (sender, subject) = (self.hash(message.address), self.hash(message.subject));
        let (index, stream) = self.streams.entry(subject ^ if self.rules.is_per_sender { sender } else { 0 })?;
        // Read as binary, digits would often be consecutive, but show a gap at each ten.
        if message.is_text && self.rules.is_guessed && offset(stream.highest.load(Relaxed)) == 0 {
            return None;
        }
        let listed = self.paths.entry(subject ^ sender ^ message.input_key);
        let mut unlisted = None;
        let path = listed.map_or_else(
            || {
                self.untracked.fetch_add(1, Relaxed);
                &*unlisted.insert(Path::default())
            },
            |(_, path)| path,
        );
        let is_trusted = stream.is_sequential.load(Relaxed) || !self.rules.is_guessed;
        let (step, highest, span) = self.advance((index, stream), path, message, is_trusted);
        let seen = Window(&self.seen[index * self.words_per_stream..][..self.words_per_stream]);
        let is_new = seen.insert(span.clone(), highest);
        let is_fill = is_new && span.start <= highest && span.start < stream.gap_end.load(Relaxed);
        if !is_new && !span.is_empty() && !stream.has_copies.load(Relaxed) {
            stream.has_copies.store(true, Relaxed);
        }
        let kind = match step {
            Step::Start => None,
            Step::Reset | Step::Reuse | Step::Jump => {
                stream.note_session(step);
                Some(NoteKind::Reset)
            }
            Step::Resume(_) => Some(NoteKind::Reset),
            Step::Ahead(_) if span.start > highest + 1 => {
                stream.note_gap(span.start - highest - 1);
                Some(NoteKind::Gap)
            }
            Step::Ahead(_) => {
                stream.note_next();
                is_fill.then_some(NoteKind::Fill)
            }
            Step::Behind(_) | Step::Straggler(_) => is_fill.then_some(NoteKind::Fill),
        };
        if !matches!(step, Step::Straggler(_)) {
            if step != Step::Start && path.highest.load(Relaxed) == 0 {
                stream.is_shared.store(true, Relaxed);
            }
            let context = Context {
                is_start: !matches!(step, Step::Ahead(_) | Step::Behind(_)),
                is_current: !is_fill && session(span.start) == session(highest) && span.end > highest,
                counts_loss: is_trusted && stream.has_whole_paths(),
                lap_start: span.start - offset(span.start) % self.rules.modulus,
            };
            path.record(message, span.clone(), context);
            if listed.is_some() {
                self.remember_payload(path, span.start, message);
            }
        }
        // A reported gap can still be filled once the numbers are no longer trusted.
        if let Some(kind) = kind.filter(|kind| is_trusted || *kind == NoteKind::Fill) {
            if kind == NoteKind::Gap {
                _ = stream.unreviewed_from.compare_exchange(0, highest + 1, Relaxed, Relaxed);
            }
            self.send(kind, (index, highest), span.clone(), message);
        }
        // A late message cannot make an earlier session wrap around.
        let is_late = matches!(step, Step::Behind(_) | Step::Straggler(_)) && session(span.start) != session(highest);
        let end = if is_late && self.rules.reset.is_none() { stream.previous.load(Relaxed) } else { Position::MAX };
        Some(self.id_seed((index, stream), span.start.min(end)))
    }

    /// Places a message in its stream. Returns its step, the highest position before it, and the positions that it has.
    #[inline]
    fn advance(
        &self,
        (index, stream): (usize, &Stream),
        path: &Path,
        message: &Message<'_>,
        reports_gaps: bool,
    ) -> (Step, Position, Range<Position>) {
        let modulus = self.rules.modulus;
        // A heartbeat is placed like the message before the one that it announces.
        let lead = u64::from(message.count == 0);
        let reduced = (message.number % modulus + modulus - lead) % modulus;
        let span_at = |position: Position| position + lead..position + lead + message.count;
        // Acquire, here and on failure: paired with the swap below, which publishes `previous` and `gap_end`.
        let mut highest = stream.highest.load(Acquire);
        loop {
            let mut step = self.classify((index, stream), path, highest, reduced, message);
            // A session starts at an offset of one modulus, so that earlier numbers can still arrive. There is no
            // position yet if the session needs new ids.
            let mut position = match step {
                Step::Start => Some(highest.max(self.first_session.load(Relaxed)) + modulus + reduced),
                Step::Reset | Step::Jump if self.rules.reset == Some(true) => None,
                Step::Reset if stream.is_steady() => None,
                Step::Reuse => None,
                Step::Reset | Step::Jump => Some(after_jump(highest) + modulus * self.lap(highest) + reduced),
                Step::Behind(at) | Step::Straggler(at) | Step::Resume(at) | Step::Ahead(at) => Some(at),
            };
            // Whatever the numbers suggest, a different payload needs a different id.
            if position.take_if(|at| step != Step::Start && self.is_reused(stream, path, *at, message)).is_some() {
                step = Step::Reuse;
            }
            let span = span_at(position.unwrap_or_else(|| self.renew_ids(stream, highest) + modulus + reduced));
            match step {
                Step::Behind(_) | Step::Straggler(_) => return (step, highest, span),
                Step::Start | Step::Ahead(_) => {}
                _ => stream.previous.store(highest, Relaxed),
            }
            if reports_gaps && matches!(step, Step::Ahead(_)) && span.start > highest + 1 {
                stream.gap_end.fetch_max(span.start, Relaxed);
            }
            if self.is_first_use(highest) && !self.is_first_use(span.start) && step != Step::Start {
                self.has_changed_ids.store(true, Relaxed);
            }
            match stream.highest.compare_exchange(highest, span.end - 1, AcqRel, Acquire) {
                Ok(_) => return (step, highest, span),
                Err(newer) => highest = newer,
            }
        }
    }

    /// Returns a session after `highest` in which no id has been used.
    #[cold]
    fn renew_ids(&self, stream: &Stream, highest: Position) -> u64 {
        // After a stray message, the previous session is the newer one.
        let newest = stream.previous.load(Relaxed).max(highest);
        let next = self.after_reset(newest);
        if may_repeat(next, newest) || may_repeat(next, highest) {
            stream.era.fetch_add(1, Relaxed);
        }
        next
    }

    #[cold]
    fn after_reset(&self, highest: Position) -> u64 {
        match self.rules.is_replicated {
            true => generation_at(highest, unix_now() / 1_000_000_000),
            false => next_generation(highest),
        }
    }

    /// Makes new streams start as if after a reset, because the ids from before a real one may still be remembered.
    pub(super) fn avoid_first_ids(&self) {
        self.first_session.store(self.after_reset(0), Relaxed);
    }

    #[inline]
    fn is_first_use(&self, position: Position) -> bool {
        generation(position) == 0 && offset(position) < 2 * self.rules.modulus
    }

    /// Returns 1 until the numbers of a session wrap around, and then one more each time.
    fn lap(&self, position: Position) -> u64 {
        offset(position) / self.rules.modulus
    }

    /// Until a number is reused, the seed is 0, so that other nodes and the run after a crash make the same ids.
    #[inline]
    fn id_seed(&self, (index, stream): (usize, &Stream), position: Position) -> u64 {
        let nonce = self.nonce.load(Relaxed);
        let era = u64::from(stream.era.load(Relaxed)) << 32;
        match self.rules.reset {
            Some(true) => xxh3_64_with_seed(&position.to_le_bytes(), nonce.wrapping_add(era | index as u64)),
            None if era != 0 || !self.is_first_use(position) => {
                let epoch = [era | u64::from(generation(position)), self.lap(position)].map(u64::to_le_bytes);
                xxh3_64_with_seed(epoch.as_flattened(), if self.rules.is_replicated { 0 } else { nonce })
            }
            _ => 0,
        }
    }

    /// Queues a note for the control thread. The receiver never blocks, so `try_send` takes no lock to wake it.
    #[cold]
    fn send(&self, kind: NoteKind, (stream, highest): (usize, Position), span: Range<Position>, message: &Message<'_>) {
        let mut subject = ([0; KEY_BYTES_MAX], message.subject.len());
        subject.0[..subject.1].copy_from_slice(message.subject);
        let note = Note { kind, stream, highest, span, number: message.number, address: *message.address, subject };
        if self.notes.try_send(note).is_err() {
            self.untracked.fetch_add(1, Relaxed);
            self.has_lost_fill.fetch_or(kind == NoteKind::Fill, Relaxed);
        }
    }
}
