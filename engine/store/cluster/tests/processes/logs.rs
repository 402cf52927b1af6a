//! Reads the log of a stopped node.

use std::path::Path;

use eventstream_cluster::Directory;
use eventstream_cluster::format::Kind;
use eventstream_cluster::log::Log;

use crate::common::{RECORD_BYTES, options};
use crate::node::SEGMENT_BYTES;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Record {
    pub offset: u64,
    pub time_ns: u64,
    pub id: u64,
}

fn open(directory: &Path) -> Log {
    let disk = || Directory::new(directory).unwrap();
    Log::open(&mut disk(), options(SEGMENT_BYTES).log, 1).unwrap().0
}

/// Returns the index of the first retained entry.
pub fn first(directory: &Path) -> u64 {
    open(directory).first()
}

/// Returns the records of the entries after index `after`, up to and including `last`.
pub fn read(directory: &Path, after: u64, last: u64) -> Vec<Record> {
    let log = open(directory);
    let (mut records, mut next) = (Vec::new(), after + 1);
    log.walk(next, last, |head, payload, _| {
        assert_eq!(head.tip.index, next, "an entry is missing");
        next += 1;
        if head.kind == Kind::Events {
            records.extend(payload.as_chunks::<RECORD_BYTES>().0.iter().map(|record| {
                let number = |at: usize| u64::from_be_bytes(record[at..at + 8].try_into().unwrap());
                Record { offset: number(0), time_ns: number(8), id: number(24) }
            }));
        }
        true
    })
    .unwrap();
    assert_eq!(next, last + 1);
    records
}
