//! Runs a query on payloads as text and as columns. The fuzz target `columns` uses this too.

use std::time::Duration;

use eventstream_record::columns::{ColumnReader, ColumnWriter};
use eventstream_record::{Matched, PayloadQuery, SummarySpec, Window};

const EVERY: Duration = Duration::from_secs(1);

/// Returns a summary of the fields in lists that are separated by spaces.
pub fn summary(by: &str, sum: &str, max: &str) -> SummarySpec {
    let [by, sum, max] = [by, sum, max].map(|names| names.split_whitespace().map(String::from).collect());
    SummarySpec { by, sum, max, ..SummarySpec::new("t", EVERY) }
}

/// Returns everything that a search reports besides its matches.
fn results(mut query: PayloadQuery) -> String {
    let ranking = query.finish();
    let rows = ranking.iter().flat_map(|ranking| ranking.rows(Window::at(0, EVERY)));
    let rows = Vec::from_iter(rows.map(|row| String::from_utf8(row.payload).unwrap()));
    let (warnings, unseen) = (query.take_warnings(), Vec::from_iter(query.unseen_fields()));
    format!("{rows:?} {warnings:?} {unseen:?} {} {}", query.invalid_count(), query.has_cut_keys())
}

/// Checks that the payloads round-trip, and that the query gives the same results on both forms, which it returns.
/// Returns `None` if the query is invalid.
pub fn assert_same_results(
    payloads: &[impl AsRef<[u8]>],
    filter: Option<&str>,
    summary: Option<&SummarySpec>,
) -> Option<(Vec<u32>, String)> {
    let payload = |row: u32| payloads[row as usize].as_ref();
    let all = Vec::from_iter(0..payloads.len() as u32);
    let (mut writer, mut reader, mut bytes) = (ColumnWriter::new().unwrap(), ColumnReader::default(), Vec::new());
    let split = Vec::from_iter(all.iter().copied().filter(|row| writer.push(payload(*row))));
    writer.finish(&mut bytes).unwrap();
    reader.open(&bytes, all.len()).and_then(|()| reader.print(&all)).unwrap();
    split.iter().for_each(|row| assert_eq!(reader.payload(*row), payload(*row)));

    let compile = || PayloadQuery::new(filter, summary, 1 << 20).ok();
    let (mut on_text, mut on_columns) = (compile()?, compile()?);
    let expected = Vec::from_iter(all.iter().copied().filter(|row| on_text.process(b"t", payload(*row), 0)));

    let (mut matcher, mut matched, mut rows) = (on_columns.matcher(), Matched::default(), all);
    reader.open(&bytes, rows.len()).and_then(|()| matcher.select(&mut reader, &mut rows, &mut matched)).unwrap();
    rows.retain(|&row| matcher.accept_row((&reader, row), b"t", || payload(row), 0, &mut matched));
    on_columns.observe(&matched);
    assert!((0..rows.len()).all(|index| on_columns.add(&matched, index)));
    let found = (rows, results(on_columns));
    assert_eq!(found, (expected, results(on_text)), "{filter:?}");
    Some(found)
}
