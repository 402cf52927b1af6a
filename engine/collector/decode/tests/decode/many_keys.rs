//! A search's top rows are exact, also if its keys do not fit into the memory.

use std::time::Duration;

use eventstream_record::{Matched, Matcher, PayloadQuery, QueryOptions, SummarySpec, Window};

/// Returns the rows for events with a key and an amount, the number of passes, and whether the rows are the top ones.
fn top(events: &[(u64, i64)], memory_bytes: usize) -> (Vec<String>, usize, bool) {
    top_by("n", events, memory_bytes)
}

fn top_by(sort: &str, events: &[(u64, i64)], memory_bytes: usize) -> (Vec<String>, usize, bool) {
    let distinct = Vec::from_iter(sort.strip_prefix("distinct_").map(String::from));
    let (every, names) = (Duration::from_secs(1), |name: &str| vec![name.to_owned()]);
    let spec = SummarySpec {
        by: names("k"),
        sum: names("n"),
        min: names("n"),
        distinct,
        top: Some(3),
        ..SummarySpec::new("t", every)
    };
    let read = |mut matcher: Matcher| {
        let mut matched = Matched::default();
        events.iter().for_each(|(key, amount)| {
            _ = matcher.accept(b"t", format!(r#"{{"k":{key},"n":{amount}}}"#).as_bytes(), 0, &mut matched)
        });
        matched
    };
    let options = QueryOptions { sort: Some(sort), ..QueryOptions::default() };
    let mut query = PayloadQuery::with_options(None, Some(&spec), options, memory_bytes).unwrap();
    query.add(&read(query.matcher()), 0, 0..1);
    query.skip_rare_keys(events.len() as u64, events.len() as u64);
    let (mut tally, mut pass_count) = (query.take_closed(i64::MAX, 0).unwrap(), 1);
    while let Some(scope) = tally.next_pass() {
        read(query.matcher().within(scope)).add_to(&mut tally);
        pass_count += 1;
    }
    let (ranking, is_exact) = tally.finish();
    (
        ranking.rows(Window::at(0, every)).map(|row| String::from_utf8(row.payload).unwrap()).collect(),
        pass_count,
        is_exact,
    )
}

#[test]
fn further_passes_give_the_same_rows_as_more_memory() {
    let events = |amount: fn(u64) -> i64| Vec::from_iter((0..6000).map(|index| (index % 3000, amount(index))));
    let late = events(|index| if index > 5990 { 100_000 } else { (index % 97) as i64 });
    for (events, passes_max) in [(late, 5), (events(|_| 1), 20), (events(|index| (index % 101) as i64 - 150), 20)] {
        let ((expected, 1, true), (rows, pass_count, is_exact)) = (top(&events, 64 << 20), top(&events, 80 << 10))
        else {
            panic!()
        };
        assert!(is_exact && (2..=passes_max).contains(&pass_count), "{pass_count}");
        assert_eq!(rows, expected);
    }
    let (rows, _, is_exact) = top(&events(|_| 1), 8 << 10);
    assert!(!is_exact && rows[3].contains(r#""count":5994"#), "{rows:?}");
}

#[test]
fn a_second_pass_replaces_a_large_table_only_if_the_top_keys_stand_out() {
    // Their table has 37 MiB.
    let events = |amount: fn(u64) -> i64| Vec::from_iter((0..420_000).map(|key| (key, amount(key))));
    let (rows, pass_count, is_exact) = top(&events(|key| if key % 100_000 == 7 { key as i64 } else { 1 }), 1 << 30);
    assert_eq!((pass_count, is_exact), (2, true));
    assert!(rows.iter().zip([400_007, 300_007, 200_007]).all(|(row, key)| row.contains(&format!(r#""k":{key},"#))));
    assert!(rows[3].contains(r#""count":419997"#) && rows[3].contains(r#""n":520009"#), "{rows:?}");
    assert_eq!(top(&events(|_| 1), 1 << 30).1, 1);
}

#[test]
fn late_scanners_are_found_among_busier_keys() {
    let (busy, rare) = ((0..2000).map(|index| (index % 10, 1)), (0..1000).map(|index| (100 + index, 1)));
    let events =
        Vec::from_iter(busy.chain(rare).chain((8..64_u64).map(|value| (90 + u64::from(value.ilog2()), value as i64))));
    let (rows, pass_count, is_exact) = top_by("distinct_n", &events, 400 << 10);
    assert!(is_exact && pass_count > 1);
    assert!(rows.iter().zip([95, 94, 93]).all(|(row, key)| row.contains(&format!(r#""k":{key},"#))), "{rows:?}");
}
