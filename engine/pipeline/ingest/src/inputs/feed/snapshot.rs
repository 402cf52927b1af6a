//! Copies a feed's sequence numbers to the feed that continues it.

use std::sync::atomic::Ordering::Relaxed;

use eventstream_config::SequenceFormat;
use eventstream_core::runtime::lock;
use serde::{Deserialize, Serialize};

use super::fingerprints::SavedBlock;
use super::gaps::OpenGap;
use super::holes::Hole;
use super::position::offset;
use super::stream::STEADINESS_MAX;
use super::{Feed, Path, Position, Rules, Stream};

/// The streams and paths of a feed, each with its index and key in its table.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct FeedSnapshot {
    numbering: Numbering,
    nonce: u64,
    #[serde(default)]
    streams: Vec<(usize, u64, SavedStream)>,
    #[serde(default)]
    paths: Vec<(usize, u64, SavedPath)>,
    #[serde(default)]
    holes: Vec<Hole>,
    #[serde(default)]
    open_gaps: Vec<OpenGap>,
}

impl FeedSnapshot {
    /// Leaves the open gaps to the feed from which the snapshot was taken.
    pub(crate) fn without_open_gaps(self) -> Self {
        Self { open_gaps: Vec::new(), ..self }
    }
}

/// The settings under which positions are comparable.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Numbering {
    modulus: u64,
    is_little_endian: bool,
    is_per_sender: bool,
    /// The capacity of the table of streams, if there is one for each key.
    subject_count: Option<usize>,
}

#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct SavedStream {
    highest: Position,
    previous: Position,
    gap_end: Position,
    era: u32,
    is_sequential: bool,
    steadiness: Option<i16>,
    is_shared: bool,
    has_copies: bool,
}

#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct SavedPath {
    origin: Option<Position>,
    first: Position,
    highest: Position,
    blocks: Vec<SavedBlock>,
    /// Only older releases write these, instead of `blocks`.
    #[serde(skip_serializing)]
    fingerprints: Vec<u32>,
    is_line: bool,
}

impl Feed {
    fn numbering(&self) -> Numbering {
        let Rules { format, modulus, is_per_sender, has_subjects, capacities: [stream_count, _], .. } = self.rules;
        let is_little_endian = format == SequenceFormat::LittleEndian;
        Numbering { modulus, is_little_endian, is_per_sender, subject_count: has_subjects.then_some(stream_count) }
    }

    /// Returns whether both feeds track numbers in the same way.
    pub(crate) fn is_like(&self, other: &Self) -> bool {
        self.rules == other.rules
    }

    pub(crate) fn snapshot(&self) -> FeedSnapshot {
        let stream = |stream: &Stream| SavedStream {
            highest: stream.highest.load(Relaxed),
            previous: stream.previous.load(Relaxed),
            gap_end: stream.gap_end.load(Relaxed),
            era: stream.era.load(Relaxed),
            is_sequential: stream.is_sequential.load(Relaxed),
            steadiness: (stream.highest.load(Relaxed) != 0).then(|| stream.steadiness.load(Relaxed)),
            is_shared: stream.is_shared.load(Relaxed),
            has_copies: stream.has_copies.load(Relaxed),
        };
        let path = |path: &Path| SavedPath {
            origin: Some(path.origin.load(Relaxed)).filter(|origin| *origin != 0),
            first: path.first.load(Relaxed),
            highest: path.highest.load(Relaxed),
            blocks: self.save_fingerprints(path),
            fingerprints: Vec::new(),
            is_line: path.is_line.load(Relaxed),
        };
        let (streams, paths) = (self.streams.save(stream), self.paths.save(path));
        let gaps = &mut *lock(&self.gaps);
        self.read_notes(gaps);
        let (holes, open_gaps) = (lock(&self.holes).list(), gaps.list());
        FeedSnapshot { numbering: self.numbering(), nonce: self.nonce.load(Relaxed), streams, paths, holes, open_gaps }
    }

    /// Continues from a snapshot, unless its numbers have another format. Call this once, before agents use the feed.
    pub(crate) fn restore(&self, snapshot: &FeedSnapshot) {
        if snapshot.numbering != self.numbering() {
            return;
        }
        self.nonce.store(snapshot.nonce, Relaxed);
        // Version 0.5.0 has no steadiness. Without `reset: true`, its resets and wrap-arounds have changed no ids.
        let has_first_ids = self.rules.reset.is_none() && snapshot.streams.iter().all(|it| it.2.steadiness.is_none());
        let modulus = self.rules.modulus;
        self.streams.restore(&snapshot.streams, |stream, saved| {
            let (highest, previous) = match offset(saved.highest) {
                _ if !has_first_ids => (saved.highest, saved.previous),
                0 => (0, 0),
                offset => (modulus + offset % modulus, 0),
            };
            stream.highest.store(highest, Relaxed);
            stream.previous.store(previous, Relaxed);
            stream.is_shared.store(saved.is_shared, Relaxed);
            stream.has_copies.store(saved.has_copies, Relaxed);
            stream.gap_end.store(saved.gap_end, Relaxed);
            stream.era.store(saved.era, Relaxed);
            stream.is_sequential.store(saved.is_sequential, Relaxed);
            let assumed = if saved.is_sequential { STEADINESS_MAX } else { 0 };
            stream.steadiness.store(saved.steadiness.unwrap_or(assumed), Relaxed);
        });
        self.paths.restore(if has_first_ids { &[] } else { &snapshot.paths }, |path, saved| {
            path.origin.store(saved.origin.unwrap_or(saved.first), Relaxed);
            path.first.store(saved.first, Relaxed);
            path.highest.store(saved.highest, Relaxed);
            self.restore_fingerprints(path, &saved.blocks, &saved.fingerprints);
            path.is_line.store(saved.is_line, Relaxed);
        });
        snapshot.holes.iter().for_each(|hole| lock(&self.holes).add(hole.clone()));
        snapshot.open_gaps.iter().for_each(|gap| lock(&self.gaps).add(gap.clone()));
    }
}
