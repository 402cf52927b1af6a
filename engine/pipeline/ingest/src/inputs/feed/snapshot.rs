//! Copies a feed's sequence numbers to the feed that continues it.

use std::sync::atomic::Ordering::Relaxed;

use eventstream_config::SequenceFormat;
use serde::{Deserialize, Serialize};

use super::{Feed, Path, Position, Stream};

/// The streams and paths of a feed, each with its index and key in its table.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct FeedSnapshot {
    numbering: Numbering,
    nonce: u64,
    #[serde(default)]
    streams: Vec<(usize, u64, SavedStream)>,
    #[serde(default)]
    paths: Vec<(usize, u64, SavedPath)>,
}

/// The settings under which positions are comparable.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Numbering {
    modulus: u64,
    is_little_endian: bool,
    is_per_sender: bool,
}

#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct SavedStream {
    highest: Position,
    previous: Position,
    is_sequential: bool,
}

#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct SavedPath {
    first: Position,
    highest: Position,
    fingerprints: [u32; 8],
}

impl Feed {
    fn numbering(&self) -> Numbering {
        let is_little_endian = self.format == SequenceFormat::LittleEndian;
        Numbering { modulus: self.modulus, is_little_endian, is_per_sender: self.is_per_sender }
    }

    /// Returns whether both feeds track numbers in the same way.
    pub(crate) fn is_like(&self, other: &Self) -> bool {
        self.numbering() == other.numbering() && self.is_guessed == other.is_guessed
    }

    pub(crate) fn snapshot(&self) -> FeedSnapshot {
        let stream = |stream: &Stream| SavedStream {
            highest: stream.highest.load(Relaxed),
            previous: stream.previous.load(Relaxed),
            is_sequential: stream.is_sequential.load(Relaxed),
        };
        let path = |path: &Path| SavedPath {
            first: path.first.load(Relaxed),
            highest: path.highest.load(Relaxed),
            fingerprints: path.fingerprints.each_ref().map(|fingerprint| fingerprint.load(Relaxed)),
        };
        let (streams, paths) = (self.streams.save(stream), self.paths.save(path));
        FeedSnapshot { numbering: self.numbering(), nonce: self.nonce.load(Relaxed), streams, paths }
    }

    /// Continues from a snapshot, unless its numbers have another format. Call this once, before agents use the feed.
    pub(crate) fn restore(&self, snapshot: &FeedSnapshot) {
        if snapshot.numbering != self.numbering() {
            return;
        }
        self.nonce.store(snapshot.nonce, Relaxed);
        self.streams.restore(&snapshot.streams, |stream, saved| {
            stream.highest.store(saved.highest, Relaxed);
            stream.previous.store(saved.previous, Relaxed);
            stream.is_sequential.store(saved.is_sequential, Relaxed);
        });
        self.paths.restore(&snapshot.paths, |path, saved| {
            path.first.store(saved.first, Relaxed);
            path.highest.store(saved.highest, Relaxed);
            path.fingerprints.iter().zip(saved.fingerprints).for_each(|(known, saved)| known.store(saved, Relaxed));
        });
    }
}
