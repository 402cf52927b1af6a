//! The record format for simulated events.

use std::sync::Arc;

use eventstream_core::dedup::DedupConfig;

use crate::format::{MAIN_STREAM, NewRuns, State};
use crate::{CommittedIds, EventId, Events, LoggedId, NodeOptions, Records};

/// Size of the record header: padding length, offset, time and id. The padding follows the header.
const HEAD_BYTES: usize = 4 + 8 + 8 + 16;

#[derive(Clone, Copy, Debug)]
pub struct TestRecords;

/// The client number of events without ids. Their id field holds a label that only the reference model sees.
pub(crate) const NO_ID: u64 = u64::MAX;

pub fn has_id(id: &EventId) -> bool {
    !id.starts_with(&NO_ID.to_be_bytes())
}

/// Builds an event id from the client number and the client's sequence number.
pub fn id(client: u64, number: u64) -> EventId {
    let mut id = [0; 16];
    id[..8].copy_from_slice(&client.to_be_bytes());
    id[8..].copy_from_slice(&number.to_be_bytes());
    id
}

pub fn encode(ids: &[EventId], filler: usize) -> Vec<u8> {
    let mut bytes = Vec::new();
    for id in ids {
        bytes.extend_from_slice(&(filler as u32).to_be_bytes());
        bytes.extend_from_slice(&[0; 16]);
        bytes.extend_from_slice(id);
        bytes.resize(bytes.len() + filler, 7);
    }
    bytes
}

/// Returns the events for the entry after `state`. Once the log is upgraded, every third one has a stream of its own.
pub fn events(state: &State, ids: &[EventId], filler: usize) -> Events {
    if !state.is_upgraded() {
        return Events::Plain(encode(ids, filler), ids.len() as u32);
    }
    let (mut runs, (third, others)): (_, (Vec<_>, Vec<_>)) =
        (NewRuns::default(), ids.iter().partition(|id| id[15] % 3 == 0));
    for (stream, ids) in [("third", third), (MAIN_STREAM, others)].into_iter().filter(|(_, ids)| !ids.is_empty()) {
        runs.streams.push((stream.to_owned(), ids.len() as u32, encode(&ids, filler)));
    }
    TestRecords.for_each_id(&encode(ids, 0), &mut |logged| runs.push_id(logged));
    Events::Runs(Box::new(runs))
}

/// Returns the offset, time and id of each record.
pub fn decode(mut bytes: &[u8]) -> Vec<(u64, u64, EventId)> {
    let mut records = Vec::new();
    while let Some((head, rest)) = bytes.split_first_chunk::<HEAD_BYTES>() {
        let field = |from: usize| u64::from_be_bytes(head[from..from + 8].try_into().unwrap());
        records.push((field(4), field(12), head[20..].try_into().unwrap()));
        bytes = &rest[(field(0) >> 32) as usize..];
    }
    records
}

impl Records for TestRecords {
    fn place(&self, records: &mut [u8], first: u64, time_ns: u64) {
        let (mut at, mut offset) = (0, first);
        while at < records.len() {
            let filler = u32::from_be_bytes(records[at..at + 4].try_into().unwrap()) as usize;
            records[at + 4..at + 12].copy_from_slice(&offset.to_be_bytes());
            records[at + 12..at + 20].copy_from_slice(&time_ns.to_be_bytes());
            at += HEAD_BYTES + filler;
            offset += 1;
        }
    }

    fn for_each_id(&self, records: &[u8], each: &mut dyn FnMut(LoggedId<'_>)) {
        decode(records)
            .iter()
            .filter(|(_, _, id)| has_id(id))
            .for_each(|(_, _, id)| each(LoggedId { id: *id, ..LoggedId::default() }));
    }
}

/// Returns an empty table for a node with these options.
pub fn ids_for(options: &NodeOptions) -> Arc<CommittedIds> {
    CommittedIds::new(DedupConfig { stripes: 1, ..DedupConfig::unlimited(options.log.window_ns) })
}
