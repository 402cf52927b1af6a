//! Tests for duplicates, with writers that share a store in memory.

use std::collections::BTreeMap;
use std::sync::Mutex;

use parquet::file::reader::{FileReader as _, SerializedFileReader};
use parquet::record::RowAccessor as _;

use super::*;
use crate::item::tests::{Parts, item, item_with};

#[derive(Default)]
struct Files {
    by_path: BTreeMap<String, Bytes>,
    /// Files that appear just before the next file is created.
    in_flight: BTreeMap<String, Bytes>,
    loses_response: bool,
    list_count: usize,
    read_bytes: u64,
}

#[derive(Clone, Default)]
struct Memory(Arc<Mutex<Files>>);

impl Store for Memory {
    fn list(&self, directory: &str, _: &str) -> Result<Vec<(String, u64)>, String> {
        self.0.lock().unwrap().list_count += 1;
        let file = |(path, content): (&String, &Bytes)| {
            Some((path.strip_prefix(directory)?[1..].to_owned(), content.len() as u64))
        };
        Ok(self.0.lock().unwrap().by_path.iter().filter_map(file).collect())
    }

    fn read(&self, path: &str, range: Range<u64>) -> Result<Bytes, String> {
        self.0.lock().unwrap().read_bytes += range.end - range.start;
        Ok(self.0.lock().unwrap().by_path[path].slice(range.start as usize..range.end as usize))
    }

    fn create(&self, path: &str, content: &Bytes) -> Result<bool, String> {
        let Files { by_path, in_flight, loses_response, .. } = &mut *self.0.lock().unwrap();
        by_path.append(in_flight);
        let is_new = !by_path.contains_key(path);
        by_path.entry(path.to_owned()).or_insert(content.clone());
        if std::mem::take(loses_response) { Err("timeout".to_owned()) } else { Ok(is_new) }
    }
}

impl Memory {
    /// Starts a writer, and sends it the events with these offsets.
    fn writer(&self, offsets: impl IntoIterator<Item = u64>) -> Parquet {
        let config = r#"{"directory": "unused", "schema": "syslog", "columns": {"n": "uint64", "f": "float"}}"#;
        let (config, _) = eventstream_settings::parse_redacted(config, &|_| None).unwrap();
        let writer = Parquet::new(&config, "archive", usize::MAX).unwrap();
        let mut writer = Parquet { store: Box::new(self.clone()), ..writer };
        assert_eq!(writer.send(&offsets.into_iter().map(event).collect::<Vec<_>>()), Response::Stored);
        writer
    }

    fn rows(&self) -> Vec<Vec<parquet::record::Row>> {
        let rows = |content: &Bytes| {
            SerializedFileReader::new(content.clone()).unwrap().get_row_iter(None).unwrap().flatten().collect()
        };
        self.0.lock().unwrap().by_path.values().map(rows).collect()
    }

    fn offsets(&self) -> Vec<Vec<i64>> {
        self.rows().iter().map(|rows| rows.iter().map(|row| row.get_long(5).unwrap()).collect()).collect()
    }
}

fn event(offset: u64) -> Item<'static> {
    let fields = r#""time":"1969-12-31T23:59:59.5Z","severity":3,"truncated":true,"n":18446744073709551615,"f":0.5"#;
    item(offset, "a", format!(r#"{{"message":"m{offset}",{fields},"more":1}}"#).as_bytes())
}

/// Flushes everything, and returns the number of events on the receipts.
fn flush(writer: &mut Parquet) -> u64 {
    std::iter::from_fn(|| writer.flush().unwrap()).map(|receipt| receipt.positions.len()).sum()
}

#[test]
fn a_restarted_writer_skips_exactly_the_stored_events() {
    let store = Memory::default();
    assert_eq!(flush(&mut store.writer([0, 1, 3, 3])), 3);
    assert_eq!(flush(&mut store.writer(1..5)), 4);
    assert_eq!(store.offsets(), [vec![0, 1, 3], vec![2, 4]]);
    let first = store.0.lock().unwrap().by_path.pop_first().unwrap().0;
    assert_eq!(first, "date=2023-11-14/hour=22/0123.default.archive.000000.parquet");
}

#[test]
fn a_late_upload_or_a_lost_response_creates_no_duplicates() {
    let (store, killed, expected) = (Memory::default(), Memory::default(), Memory::default());
    flush(&mut killed.writer(0..2));
    store.0.lock().unwrap().in_flight = killed.0.lock().unwrap().by_path.clone();
    assert_eq!(flush(&mut store.writer(0..4)), 4);
    flush(&mut expected.writer(0..4));
    assert_eq!(store.rows().concat(), expected.rows().concat());

    store.0.lock().unwrap().loses_response = true;
    let mut writer = store.writer(4..6);
    assert!(writer.flush().is_err());
    assert_eq!(flush(&mut writer), 2);
    assert_eq!(store.offsets(), [[0, 1], [2, 3], [4, 5]]);
}

#[test]
fn hours_epochs_and_logs_are_kept_apart() {
    let store = Memory::default();
    let changed = |offset, change: fn(&mut Parts)| item_with(offset, "a", event(offset).event.payload, change);
    let next_hour = |offset| changed(offset, |item| item.event.received_time_ns += HOUR_NS);
    let next_epoch = changed(0, |item| item.event.epoch += 1);
    let items = [
        event(0),
        next_hour(1),
        event(2),
        next_hour(3),
        next_epoch,
        changed(0, |item| item.origin.log = "other".into()),
    ];
    for _ in 0..2 {
        let mut writer = store.writer([]);
        assert_eq!((writer.send(&items), flush(&mut writer)), (Response::Stored, 6));
        assert_eq!(store.offsets(), [vec![0, 2, 0], vec![0], vec![1, 3]]);
    }
}

#[test]
fn repeated_events_cost_few_requests_and_no_download() {
    let store = Memory::default();
    flush(&mut store.writer((1..99).chain([100])));
    let mut writer = store.writer([0]);
    let noise: String =
        (0..20_000u64).map(|number| format!("{:x}", number.wrapping_mul(0x9e37_79b9_7f4a_7c15))).collect();
    writer.send(&[item(99, "a", format!(r#"{{"message":"{noise}"}}"#).as_bytes())]);
    flush(&mut writer);
    store.0.lock().unwrap().list_count = 0;
    assert_eq!(flush(&mut store.writer(1..101)), 100);
    let Files { by_path, list_count, read_bytes, .. } = &*store.0.lock().unwrap();
    assert_eq!((by_path.len(), *list_count), (2, 2));
    assert!(*read_bytes < by_path.values().map(|content| content.len() as u64).sum::<u64>() / 2, "{read_bytes}");
}
