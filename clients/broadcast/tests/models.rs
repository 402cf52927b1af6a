//! Checks the ring under loom, which tries every interleaving and every value that a weak ordering lets a load see.

#[path = "../src/prefetch.rs"]
mod prefetch;
#[allow(dead_code)]
#[path = "../src/ring.rs"]
mod ring;

use loom::sync::{Arc, atomic};

use self::ring::{CONTROL_WORDS, Chunk, Event, ReadCursor, Record, Ring, WriteCursor};

/// A ring of 32 words holds six records of five words, and then needs padding.
const DATA_WORDS: usize = 32;

fn write(cursor: &mut WriteCursor, words: &[atomic::AtomicU64], number: u8) {
    let record = Record { body: &[number; 16], topic_bytes: 1, id: None, arrival_ns: number.into() };
    assert!(!cursor.write(Ring::new(words), record));
}

/// Reads and checks one record. Returns its number, and the number of records that were missed before it.
fn read(cursor: &mut ReadCursor, words: &[atomic::AtomicU64]) -> Option<(u64, u64)> {
    let mut chunk = Chunk::default();
    let missed = loop {
        cursor.copy(Ring::new(words), &mut chunk).expect("the ring is not corrupt").then_some(())?;
        if let Some(missed) = cursor.advance(&mut chunk, u64::MAX) {
            break missed;
        }
    };
    let Event { topic, payload, arrival_ns, sequence, .. } = chunk.event(0);
    assert_eq!((arrival_ns, [topic, payload].concat()), (sequence, vec![sequence as u8; 16]), "the record is torn");
    Some((sequence, missed))
}

/// Writes `before` records, and one more while `reader` starts. The reader must then account for all that follow.
fn check(before: u8, start: fn(Ring<'_>) -> ReadCursor) {
    loom::model(move || {
        let words = Arc::new(Vec::from_iter((0..CONTROL_WORDS + DATA_WORDS).map(|_| atomic::AtomicU64::new(0))));
        let mut writer = WriteCursor::default();
        (0..before).for_each(|number| write(&mut writer, &words, number));
        let shared = words.clone();
        let writing = loom::thread::spawn(move || write(&mut writer, &shared, before));
        let mut cursor = start(Ring::new(&words));
        let mut next = cursor.sequence;
        let first = read(&mut cursor, &words);
        writing.join().unwrap();
        for (number, missed) in first.into_iter().chain(std::iter::from_fn(|| read(&mut cursor, &words))) {
            assert_eq!(number, next + missed);
            next = number + 1;
        }
        assert_eq!(next, u64::from(before) + 1);
    });
}

#[test]
fn a_record_is_complete_when_it_is_published() {
    check(0, |_| ReadCursor::default());
}

#[test]
fn a_record_that_is_being_overwritten_is_counted_as_missed() {
    check(6, |_| ReadCursor::default());
}

#[test]
fn a_reader_joins_while_the_writer_wraps() {
    check(6, ReadCursor::after_newest);
}
