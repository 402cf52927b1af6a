//! Payloads are printed from their columns byte for byte, and a query finds the same in the columns as in the text.
//!
//! The first line is a filter or a word, and each further line is a payload. The whole input is also read as stored columns.
#![no_main]

use libfuzzer_sys::fuzz_target;

#[path = "../../../engine/collector/decode/tests/decode/columns/compare.rs"]
mod compare;

fuzz_target!(|data: &[u8]| {
    let mut lines = data.split(|byte| *byte == b'\n');
    let filter = str::from_utf8(lines.next().unwrap_or_default()).ok();
    let payloads = Vec::from_iter(lines.take(1000));
    compare::assert_same_results(&payloads, filter, None);
compare::assert_same_terms(&payloads, filter.unwrap_or_default());
compare::assert_same_results(&payloads, None, Some(&compare::summary("a", "bytes", "")));
    compare::assert_same_results(&payloads, None, Some(&compare::summary("a b/24", "bytes", "b")));

    let (mut reader, rows) = (eventstream_record::columns::ColumnReader::default(), Vec::from_iter(0..4));
    _ = reader.open(data, rows.len(), None).and_then(|()| reader.print(&rows));
});
