//! Runs a query on payloads as text and as columns. The fuzz target `columns` uses this too.

use std::collections::BTreeSet;
use std::time::Duration;

use eventstream_record::columns::{BlockFilter, ColumnReader, ColumnWriter, FilterBuilder, Packing};
use eventstream_record::{Block, Matched, PayloadQuery, Screened, SummarySpec, TextFilter, Window, WordFilter};

const EVERY: Duration = Duration::from_secs(1);

/// Returns a summary of the fields in lists that are separated by spaces.
pub fn summary(by: &str, sum: &str, max: &str) -> SummarySpec {
    let [by, sum, max] = [by, sum, max].map(|names| names.split_whitespace().map(String::from).collect());
    SummarySpec { by, sum, max, ..SummarySpec::new("t", EVERY) }
}

/// Returns everything that a search reports besides its matches.
fn results(mut query: PayloadQuery) -> String {
    let ranking = Vec::from_iter(std::iter::from_fn(|| query.finish()));
    let rows = ranking.iter().flat_map(|ranking| ranking.rows(Window::at(0, EVERY)));
    let rows = Vec::from_iter(rows.map(|row| String::from_utf8(row.payload).unwrap()));
    let seen = format!("{:?}", query.seen_rows());
    let omissions = Vec::from_iter(query.omissions());
    // The fields are numbered in the order in which the filter names them.
    let warnings = Vec::from_iter(BTreeSet::from_iter(query.take_warnings()));
    let unseen = Vec::from_iter(BTreeSet::from_iter(query.unseen_fields()));
    format!("{rows:?} {warnings:?} {omissions:?} {unseen:?} {seen} {} {}", query.invalid_count(), query.has_cut_keys())
}

/// Returns a block that was merged from a quick one, and its filter. Checks that the payloads round-trip.
fn stored(payloads: &[&[u8]]) -> (Vec<u8>, Vec<u8>) {
    let (mut writer, mut reader, mut builder) =
        (ColumnWriter::new().unwrap(), ColumnReader::default(), FilterBuilder::default());
    let [mut quick, mut body, mut filter] = Default::default();
    let (split, whole): (Vec<_>, Vec<_>) =
        (0..payloads.len() as u32).partition(|row| writer.push(payloads[*row as usize]));
    writer.finish(&[], Packing::Quick, &mut quick).unwrap();
    reader.open(&quick, payloads.len(), None).unwrap();
    assert_eq!(writer.append(&mut reader, payloads.len(), &mut Default::default()), Some(true));
    writer.use_frames(|| vec![0; payloads.len()]);
    writer.finish(&[], Packing::Compressed, &mut body).unwrap();
    reader.open(&body, payloads.len(), None).and_then(|()| reader.print(&split)).unwrap();
    split.iter().for_each(|row| assert_eq!(reader.payload(*row), payloads[*row as usize]));
    whole.iter().for_each(|row| builder.add_payload(payloads[*row as usize]));
    builder.add_columns(&mut reader).unwrap();
    builder.finish(0, usize::MAX, &mut filter);
    (body, filter)
}

/// Checks that a query gives the same results on text, on columns, and behind their filter. Returns the matching rows
/// and the other results, or `None` if the query is invalid.
pub fn compare(
    payloads: &[impl AsRef<[u8]>],
    compile: impl Fn() -> Option<PayloadQuery>,
) -> Option<(Vec<u32>, String)> {
    let payloads = Vec::from_iter(payloads.iter().map(AsRef::as_ref));
    let ((body, filter), all) = (stored(&payloads), 0..payloads.len() as u32);
    let (mut on_text, mut on_columns) = (compile()?, compile()?);
    let expected = Vec::from_iter(all.clone().filter(|row| on_text.process(b"t", payloads[*row as usize], 0)));
    let ranges =
        payloads.iter().scan(0, |end, payload| Some(std::mem::replace(end, *end + payload.len() as u32)..*end));
    let (whole, times_ns, payloads) = (&payloads.concat(), &vec![0; payloads.len()], &Vec::from_iter(ranges));
    let read = |at: usize, page: &mut [u8]| filter.get(at..at + page.len()).map(|found| page.copy_from_slice(found));
    let (mut matcher, mut reader) = (on_columns.matcher(), ColumnReader::default());
    for uses_filter in [false, true] {
        let screened = matcher.screen(&BlockFilter { bytes: filter.len(), seed: 0, read: &read });
        let screened = if uses_filter { screened } else { Some(Screened::default()) };
        let (mut matched, mut rows) = (Matched::default(), Vec::from_iter(all.clone().filter(|_| screened.is_some())));
        reader.open(&body, all.len(), None).unwrap();
        matcher.select(&mut reader, &mut rows, screened.unwrap_or_default(), &mut matched).unwrap();
        let block =
            Block { reader: &reader, topics: &[b"t"], topic_keys: &[], times_ns, is_in_order: true, payloads, whole };
        matcher.accept_rows(&block, &mut rows, &mut matched);
        assert_eq!(matched.count, expected.len() as u64, "with the filter: {uses_filter}");
        assert!(matcher.has_summary() || rows == expected, "{rows:?} {expected:?}");
        if !uses_filter {
            on_columns.observe(&matched);
            on_columns.add(&matched, 0, 0..0);
        }
    }
    let found = results(on_columns);
    assert_eq!(found, results(on_text));
    Some((expected, found))
}

pub fn assert_same_results(
    payloads: &[impl AsRef<[u8]>],
    filter: Option<&str>,
    summary: Option<&SummarySpec>,
) -> Option<(Vec<u32>, String)> {
    compare(payloads, || PayloadQuery::new(filter, summary, 4 << 20).ok())
}

/// The same for a term as text and as a word. Returns the rows that have it as a word.
pub fn assert_same_terms(payloads: &[impl AsRef<[u8]>], term: &str) -> Option<Vec<u32>> {
    let run = |prepare: &dyn Fn(&mut PayloadQuery)| {
        compare(payloads, || {
            let mut query = PayloadQuery::new(None, None, 0).ok()?;
            prepare(&mut query);
            Some(query)
        })
    };
    for ignores_case in [false, true] {
        run(&|query| query.set_text(TextFilter::new(term, ignores_case)));
    }
    let word = WordFilter::new(term)?;
    Some(run(&|query| query.set_words(vec![word.clone()]))?.0)
}
