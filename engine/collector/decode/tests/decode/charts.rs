//! A chart has exact amounts, also if its keys do not fit into the memory.

use std::collections::BTreeMap;
use std::time::Duration;

use eventstream_record::{Cell, Matched, PayloadQuery, Row, SummarySpec, Window};

const EVERY: Duration = Duration::from_secs(1);
const SECOND_NS: i64 = 1_000_000_000;

/// Charts the top 3 of events with a key, an amount and a second. Checks the amounts against plain sums, and also
/// the keys unless they are uncertain. Returns the number of passes, and whether they are.
fn check(events: &[(u64, u64, usize)], memory_bytes: usize) -> (usize, bool) {
    let spec = SummarySpec { by: vec!["k".into()], sum: vec!["n".into()], ..SummarySpec::new("t", EVERY) };
    let query = PayloadQuery::new(None, Some(&spec), 1 << 20).unwrap();
    let mut timeline = query.timeline(0..10 * SECOND_NS, EVERY, 3, memory_bytes).unwrap();
    let (mut matcher, mut matched, mut expected) = (query.matcher(), Matched::default(), BTreeMap::new());
    for &(key, amount, second) in events {
        assert!(matcher.accept(b"t", format!(r#"{{"k":{key},"n":{amount}}}"#).as_bytes(), 0, &mut matched));
        expected.entry(key).or_insert(vec![0.0; 10])[second] += amount as f64;
    }
    let mut pass_count = 0;
    while pass_count == 0 || timeline.start_second_pass() {
        for (index, event) in events.iter().enumerate() {
            assert!(matched.add_to(&mut timeline, index, event.2 as i64 * SECOND_NS));
        }
        pass_count += 1;
    }
    let chart = timeline.finish();
    let key = |row: Row| if let Cell::Unsigned(key) = row.cells[0] { key } else { u64::MAX };
    let keys = Vec::from_iter(chart.keys.rows(Window::at(0, EVERY)).map(key));
    assert_eq!(chart.series, Vec::from_iter(keys.iter().map(|key| expected[key].clone())));
    assert_eq!(chart.totals, Vec::from_iter((0..10).map(|at| expected.values().map(|it| it[at]).sum::<f64>())));
    let mut ranked = Vec::from_iter(expected.keys().copied());
    ranked.sort_by_key(|key| std::cmp::Reverse(expected[key].iter().sum::<f64>() as u64));
    assert!(chart.has_other && (chart.is_uncertain || keys == ranked[..3]), "{keys:?}");
    (pass_count, chart.is_uncertain)
}

#[test]
fn amounts_are_exact_and_a_second_pass_is_needed_only_for_keys_that_were_light() {
    let events = |key_count: u64, amount: fn(u64, usize) -> u64| {
        Vec::from_iter((0..10).flat_map(|at| (0..key_count).map(move |key| (key, amount(key, at), at))))
    };
    let steady = |key, _| if key < 3 { 100_000 + key } else { 1 };
    let late = |key, second| if key % 100 == 99 && second == 9 { 100_000 + key } else { 1 };
    for key_count in [300, 2000] {
        assert_eq!(check(&events(key_count, late), 64 << 20), (1, false));
        // 300 keys fill only the cells, and 2,000 also the rows.
        assert_eq!(check(&events(key_count, steady), 80 << 10), (1, false));
        assert_eq!(check(&events(key_count, late), 80 << 10), (2, false));
    }
    assert_eq!(check(&events(2000, |_, _| 1), 80 << 10), (2, true));
}
