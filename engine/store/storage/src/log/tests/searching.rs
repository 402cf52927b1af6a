//! Tests that a search returns what a naive scan returns, and reads no more than it must.

use proptest::prelude::*;

use super::*;

fn search(view: &Arc<View>, query: &Query) -> (Vec<Seen>, SearchProgress) {
    run_search(view.search(query.clone()))
}

fn wide_options() -> LogOptions {
    LogOptions { segment_bytes: 700_000, buffer_bytes: 8 << 20, ..options(Fsync::Never) }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16))]

    #[test]
    fn search_equals_a_naive_scan(
        records in prop::collection::vec((-20..30i64, "[ab]/[ab]", "[xy]{0,4}", prop::sample::select(&[0, 0, 30_000][..])), 100..250),
        queries in prop::collection::vec((900..2300u64, 0..800u64, prop::collection::vec("[ab+]/[ab+#]", 0..3), "[xy]{0,3}", any::<bool>()), 6),
    ) {
        let fixture = Fixture::new();
        let (mut log, _) = EventLog::open(Arc::new(RealDisk), &fixture.directory(), wide_options()).unwrap();
        let (mut time_ns, mut written) = (1000u64, Vec::new());
        for (step, topic, text, padding) in records {
            time_ns = time_ns.saturating_add_signed(step);
            let payload = format!("{}{text}", " ".repeat(padding));
            written.push((append(&mut log, time_ns, &topic, payload.as_bytes()).unwrap(), time_ns, topic, payload));
        }
        log.write(0).unwrap();
        for _ in ["plain", "compressed", "compressed and adopted"] {
            for (since, span, topics, text, newest_first) in queries.clone() {
                let topics: Vec<_> = topics.iter().map(|filter| TopicFilter::parse(filter).unwrap()).collect();
                let query = Query { times: since..since + span, topics, text: text.clone().into(), newest_first };
                let matching = written.iter().filter(|(_, time_ns, topic, payload)| {
                    let has_topic = query.topics.iter().any(|filter| filter.matches(topic.as_bytes()));
                    query.times.contains(time_ns) && (has_topic || query.topics.is_empty()) && payload.contains(&text)
                });
                let mut expected: Vec<_> = matching.map(|record| Seen::Record(record.0, record.3.clone().into())).collect();
                if newest_first {
                    expected.reverse();
                }
                prop_assert!(search(&log.view(), &query).0 == expected, "{:?}", query);
            }
            log.retain(0, 0, |_| {}).unwrap();
            log.view().compress_closed().unwrap();
        }
    }
}

/// Writes 300 records of 10 kB, with a new topic every 30 records.
fn filled(fixture: &Fixture) -> EventLog {
    let (mut log, _) = fixture.open(&wide_options());
    for number in 0..300 {
        append(&mut log, number, &format!("t/{}", number / 30), &[b'.'; 10_000]).unwrap();
    }
    log.write(0).unwrap();
    log
}

#[test]
fn search_skips_blocks_by_time_and_topic() {
    let fixture = Fixture::new();
    let log = filled(&fixture);
    let scanned = |query: &Query| {
        let (seen, progress) = search(&log.view(), query);
        (seen.len(), progress.scanned_records)
    };
    let moment = Query { times: 100..101, ..Query::default() };
    assert!(matches!(scanned(&moment), (1, ..=60)), "{:?}", scanned(&moment));
    log.view().compress_closed().unwrap();
    assert!(matches!(scanned(&moment), (1, ..=60)), "{:?}", scanned(&moment));
    let topic = Query { topics: vec![TopicFilter::parse("t/3").unwrap()], times: 0..270, ..Query::default() };
    // Two blocks have the topic. The 24 records of the open segment are read too.
    assert_eq!(scanned(&topic), (30, 2 * 27 + 24));
}

#[test]
fn search_reports_corrupt_and_expired_ranges_in_both_directions() {
    let fixture = Fixture::new();
    let mut log = filled(&fixture);
    let files = fixture.files(".segment");
    log.view().compress_closed().unwrap();
    for (path, position) in [(&files[1], 300), (&files[4], 100_000)] {
        let mut bytes = std::fs::read(path).unwrap();
        bytes[position] ^= 1;
        std::fs::write(path, bytes).unwrap();
    }
    let mut expected = all(&log.view());
    assert_eq!(expected.iter().filter(|seen| matches!(seen, Seen::Gap(..))).count(), 2);
    for newest_first in [false, true] {
        assert!(search(&log.view(), &Query { newest_first, ..Query::default() }).0 == expected);
        expected.reverse();
    }
    let mut started = log.view().search(Query::default());
    let mut is_first = true;
    log.remove_oldest(|_| std::mem::take(&mut is_first), |_| {}).unwrap();
    let gaps: Vec<_> =
        std::iter::from_fn(|| started.advance().unwrap()).filter(|step| *step != Searched::Block).collect();
    assert!(matches!(
        gaps[..],
        [Searched::Expired(Gap { from: 0, until: 69 }), Searched::Corrupt(_), Searched::Corrupt(_)]
    ));
}

#[test]
fn a_search_for_the_time_of_a_corrupt_record_reports_it() {
    let fixture = Fixture::new();
    filled(&fixture).close(300).unwrap();
    // Every other record is corrupt, which includes the first or last ones of segments and of steps.
    for path in fixture.files(".segment") {
        let mut bytes = std::fs::read(&path).unwrap();
        bytes.iter_mut().skip(5000).step_by(20_100).for_each(|byte| *byte ^= 1);
        std::fs::write(path, bytes).unwrap();
    }
    fixture.files(".index").iter().for_each(|path| std::fs::remove_file(path).unwrap());
    let view = fixture.open(&wide_options()).0.view();
    let gaps = Vec::from_iter(all(&view).into_iter().filter(|seen| matches!(seen, Seen::Gap(..))));
    assert!(gaps.len() > 100, "{gaps:?}");
    for gap in gaps {
        let Seen::Gap(time_ns, _) = gap else { continue };
        assert!(search(&view, &Query { times: time_ns..time_ns + 1, ..Query::default() }).0.contains(&gap), "{gap:?}");
    }
}
