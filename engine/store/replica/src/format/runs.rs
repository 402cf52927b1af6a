//! The payload of an entry with [runs](Kind::Runs) of events.
//!
//! ```text
//!   directory   for each stream: its name, the offset of the first event, the number of events and of bytes
//!   ids         an id list, and a four-byte digest of each of those events' payloads
//!   events      for each stream: records and blocks as in a segment, numbered from 0 and without a salt
//! ```
//!
//! The first two parts have a length and a checksum each, and the events have their own. An entry that is corrupt on
//! all nodes therefore loses only the part that was hit.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;

use super::fields::{Fields, put_prefixed, put_u32, put_u64, seal, unseal};
use super::{IdList, Kind, epoch_of};
use crate::LoggedId;

/// The name under which the log knows `cluster.stream`. It has all events that earlier releases have written.
pub const MAIN_STREAM: &str = "";

/// The offset after the last event of each stream.
pub type StreamEnds = BTreeMap<String, u64>;

/// Consecutive events of one stream, as records and blocks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Run {
    pub stream: String,
    pub epoch: u32,
    pub offsets: Range<u64>,
    /// The offset that the first event has in `bytes`.
    pub encoded_offset: u64,
    /// The salt of the checksums in `bytes`.
    pub salt: u32,
    pub bytes: Bytes,
}

impl Run {
    /// Returns the runs of an entry. `log_offsets` are the numbers of its events among all events of the log.
    pub fn all_of(kind: Kind, term: u64, log_offsets: Range<u64>, payload: &Bytes) -> Vec<Self> {
        let run = Self { epoch: epoch_of(term), ..Self::default() };
        if kind == Kind::Events {
            return vec![Self {
                encoded_offset: log_offsets.start,
                offsets: log_offsets,
                bytes: payload.clone(),
                ..run
            }];
        }
        let listed = directory(payload).filter(|_| kind == Kind::Runs).unwrap_or_default();
        let mut position = payload.len() - listed.iter().map(|(.., bytes)| bytes).sum::<usize>();
        let runs = listed.into_iter().map(|(stream, offsets, bytes)| {
            position += bytes;
            Self { stream, offsets, bytes: payload.slice(position - bytes..position), ..run.clone() }
        });
        runs.collect()
    }
}

/// Returns the name, the offsets and the size of each run, or `None` if the directory is corrupt.
pub(crate) fn directory(payload: &[u8]) -> Option<Vec<(String, Range<u64>, usize)>> {
    let mut fields = unseal(Fields(payload).prefixed()?)?;
    let run = || {
        let (stream, first) = (fields.text()?, fields.u64()?);
        Some((stream, first..first + u64::from(fields.u32()?), fields.u32()? as usize))
    };
    Some(std::iter::from_fn(run).collect())
}

/// Calls `each` for every id in the payload of an entry with runs.
pub fn for_each_listed_id(payload: &[u8], each: &mut dyn FnMut(LoggedId<'_>)) {
    let mut fields = Fields(payload);
    let Some(mut part) = fields.prefixed().and_then(|_| unseal(fields.prefixed()?)) else { return };
    let ids = IdList::decode(part.prefixed().unwrap_or_default());
    for ((logged, _), digest) in ids.zip(part.0.as_chunks().0) {
        each(LoggedId { digest: Some(*digest), ..logged });
    }
}

/// The contents of an entry whose events have no offsets yet.
#[derive(Debug, Default)]
pub struct NewRuns {
    /// The name of each stream, and the number and the bytes of its events.
    pub streams: Vec<(String, u32, Vec<u8>)>,
    ids: IdList,
    digests: Vec<u8>,
}

impl NewRuns {
    pub fn push_id(&mut self, logged: LoggedId<'_>) {
        self.ids.push(logged, 0);
        self.digests.extend(logged.digest.unwrap_or_default());
    }

    pub fn event_count(&self) -> u32 {
        self.streams.iter().map(|(_, count, _)| count).sum()
    }

    /// Encodes the entry that follows `ends`, and advances them.
    pub fn encode(&self, ends: &mut StreamEnds) -> Vec<u8> {
        let mut directory = Vec::new();
        for (stream, count, bytes) in &self.streams {
            let end = ends.entry(stream.clone()).or_default();
            put_prefixed(&mut directory, stream.as_bytes());
            put_u64(&mut directory, *end);
            put_u32(&mut directory, *count);
            put_u32(&mut directory, bytes.len() as u32);
            *end += u64::from(*count);
        }
        let (mut payload, mut ids) = (Vec::new(), Vec::new());
        put_prefixed(&mut ids, self.ids.as_bytes());
        ids.extend_from_slice(&self.digests);
        [directory, ids].into_iter().for_each(|part| put_prefixed(&mut payload, &seal(part)));
        self.streams.iter().for_each(|(.., bytes)| payload.extend_from_slice(bytes));
        payload
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_continue_their_streams_and_survive_corrupt_ids() {
        let streams = vec![("a".into(), 2, b"two".into()), (MAIN_STREAM.into(), 1, b"one".into())];
        let mut new = NewRuns { streams, ..NewRuns::default() };
        let logged = LoggedId { id: [7; 16], topic: b"t", digest: Some([1, 2, 3, 4]), ..LoggedId::default() };
        new.push_id(logged);
        let mut ends = StreamEnds::from([(MAIN_STREAM.into(), 40)]);
        let mut payload = new.encode(&mut ends);
        assert_eq!(ends, [("a".into(), 2), (MAIN_STREAM.into(), 41)].into());
        for expected_ids in [1, 0] {
            let runs = Run::all_of(Kind::Runs, 1, 40..43, &payload.clone().into());
            let found = Vec::from_iter(runs.iter().map(|run| (&*run.stream, run.offsets.clone(), &run.bytes[..])));
            assert_eq!(found, [("a", 0..2, &b"two"[..]), (MAIN_STREAM, 40..41, b"one")]);
            let mut id_count = 0;
            for_each_listed_id(&payload, &mut |found| id_count += usize::from(found == logged));
            assert_eq!(id_count, expected_ids);
            // The last byte of the ids' checksum.
            *payload.iter_mut().nth_back(6).unwrap() ^= 1;
        }
    }
}
