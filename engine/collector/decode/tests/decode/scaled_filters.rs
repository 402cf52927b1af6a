//! A condition on a flow's counter compares the amount that a sum would add, wherever the filter runs.

use std::time::Duration;

use eventstream_decode::*;
use eventstream_record::{PayloadFilter, SummarySpec};
use serde_json::Value;

use crate::Input;
use crate::columns::compare::assert_same_results;
use crate::packets::{described, ipfix, v5};

/// Returns flows that stand for 1,500, 15,000, 15,000, 20,000 and 100 bytes, and of which only the fourth says so.
fn datagrams() -> [Vec<u8>; 4] {
    let start = (crate::NOW_NS / 1_000_000_000 - 60) as u64;
    let total = |sequence, bytes| ipfix(1, sequence, &[described(256, &[(150, start), (34, 1), (85, bytes)])]);
    [ipfix(2, 0, &[described(257, &[(34, 1), (1, 1500)])]), v5(0, 2), total(0, 20_000), total(1, 20_100)]
}

fn events(input: &mut Input) -> Vec<Value> {
    datagrams().iter().flat_map(|datagram| input.send(datagram)).collect()
}

#[test]
fn filters_compare_amounts() {
    let all = events(&mut Input::of(Decoder::Flow));
    let payloads = Vec::from_iter(all.iter().map(Value::to_string));
    for (text, expected) in [
        ("bytes > 10000", &[1, 2, 3][..]),
        ("bytes == 1500", &[0]),
        ("bytes not in {100, 15000}", &[0, 3]),
        ("packets == 30", &[1, 2]),
        ("packets > sampling_rate", &[1, 2]),
    ] {
        let filter = Some(text.to_owned());
        let selected = events(&mut Input::new(Spec { filter: filter.clone(), ..Spec::new(Decoder::Flow, "t") }));
        assert!(selected.iter().eq(expected.iter().map(|index| &all[*index as usize])), "input: {text}");
        for (keep, both_directions) in [(Keep::All, false), (Keep::None, false), (Keep::None, true)] {
            let summary = SummarySpec {
                filter: filter.clone(),
                both_directions,
                ..SummarySpec::new("s", Duration::from_secs(10))
            };
            let mut input = Input::new(Spec { summaries: vec![summary], keep, ..Spec::new(Decoder::Flow, "t") });
            events(&mut input);
            assert_eq!(input.flush()[0]["count"], expected.len(), "summary: {text}");
        }
        let mut stored = PayloadFilter::new(text).unwrap();
        let found = (0..).zip(&payloads).filter(|(_, payload)| stored.matches(payload.as_bytes()));
        assert_eq!(Vec::from_iter(found.map(|(index, _): (u32, _)| index)), expected, "subscription: {text}");
        let (rows, results) = assert_same_results(&payloads, Some(text), None).unwrap();
        assert!(rows == expected && results.starts_with("[] [] []"), "search: {text}: {rows:?} {results}");
    }
}

#[test]
fn only_flows_are_scaled() {
    let payloads =
        ["ipfix", "nginx"].map(|format| format!(r#"{{"format":"{format}","bytes":4,"sampling_ratio":2.5}}"#));
    assert_eq!(assert_same_results(&payloads, Some("bytes == 10"), None).unwrap().0, [0]);
    assert_eq!(assert_same_results(&payloads, Some("bytes == 4"), None).unwrap().0, [1]);
}
