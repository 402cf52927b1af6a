//! Flows are divided among the windows that they span. Times are in seconds since `NOW_NS`.

use std::collections::BTreeMap;
use std::time::Duration;

use eventstream_core::memory::{data_path_allocations, on_data_path};
use eventstream_decode::*;
use eventstream_record::{Cell, PayloadQuery, Report, Row, SummarySpec, Window};
use proptest::prelude::*;

use crate::packets::{ipfix, set, sflow, shorts, words};
use crate::{NOW_NS, sender};

const SECOND_NS: i64 = 1_000_000_000;

/// The count and the bytes of each window.
type Sums = BTreeMap<i64, [u64; 2]>;

fn add(sums: &mut Sums, window: Window, rows: impl IntoIterator<Item = Row>) {
    for row in rows {
        let [.., Cell::Unsigned(count), Cell::Unsigned(bytes)] = row.cells[..] else { panic!("{row:?}") };
        let sum = sums.entry((window.start_ns - NOW_NS) / SECOND_NS).or_default();
        *sum = [sum[0] + count, sum[1] + bytes];
    }
}

/// Returns the results of a summary and of a search. Each flow has its arrival, start, end and bytes.
fn run(flows: &[[i64; 4]], is_stalled: bool, correct_clocks: bool) -> [Sums; 2] {
    let (by, sum, spread) = (vec!["bytes".into()], vec!["bytes".into()], Some(Duration::from_secs(5)));
    let summary = SummarySpec { by, sum, spread, max_keys: 2, ..SummarySpec::new("t", Duration::from_secs(1)) };
    let mut query = PayloadQuery::new(None, Some(&summary), 1 << 20).unwrap();
    let plan = Plan::new(Spec { summaries: vec![summary], correct_clocks, ..Spec::new(Decoder::Flow, "t") }).unwrap();
    let (mut agent, mut buffer) = (Processor::new(&plan, &Exporters::default()), [0; 2048]);
    let (mut spare, mut merger) = (plan.aggregations()[0].partial(), plan.aggregations()[0].merger());
    let (mut reports, mut sums) = (Vec::new(), <[Sums; 2]>::default());
    let mut window = Window::at(NOW_NS, Duration::from_secs(1));
    let template = set(2, &shorts(&[256, 3, 150, 4, 151, 4, 1, 4]));
    for (&[arrival, start, end, bytes], sequence) in flows.iter().zip(0..) {
        let record = words(&[NOW_NS / SECOND_NS + start, NOW_NS / SECOND_NS + end, bytes].map(|word| word as u32));
        window.end_ns = NOW_NS + arrival * SECOND_NS;
        agent.start(sender(1), 0, window.end_ns);
        let used = agent.fill(&ipfix(1, sequence, &[template.clone(), set(256, &record)]), &mut buffer).0;
        assert!(events(&buffer[..used]).all(|(topic, payload)| query.process(topic, payload, window.end_ns)));
        // The second exchange returns the tables.
        for _ in 0..if is_stalled { 0 } else { 2 } {
            spare.set_time(window.end_ns);
            on_data_path(|| assert!(agent.swap(&mut spare)));
            assert!(merger.absorb(&mut spare) && data_path_allocations() == Some(0));
            reports.extend(merger.finish(window, false).filter(|report| !report.rows.is_empty()));
        }
    }
    assert!(merger.absorb(&mut agent.into_partials()[0]));
    reports.extend(merger.finish(window, true));
    assert!(
        reports.iter().filter(|it| !it.is_late).is_sorted_by(|a, b| a.window.end_ns <= b.window.start_ns),
        "windows overlap"
    );
    reports.into_iter().for_each(|report| add(&mut sums[0], report.window, report.rows));
    while let Some(tally) = query.take_closed(i64::MAX, 0) {
        let (window, (ranking, _)) = (tally.window, tally.finish());
        add(&mut sums[1], window, ranking.rows(window));
    }
    sums
}

#[test]
fn a_flow_keeps_its_rate_even_if_the_exporters_clock_is_wrong() {
    for (start, first) in [(6, 6), (3, 5), (-3600, 7), (3600, 7)] {
        let expected = Sums::from([(first, [0, 33]), (first + 1, [0, 33]), (first + 2, [1, 34])]);
        assert_eq!(run(&[[10, start, start + 3, 100]], false, false), [expected.clone(), expected]);
    }
}

#[test]
fn each_window_gets_its_exact_share_of_two_sums() {
    // Ten keys overflow the smaller table, whose rows then add up with `other`.
    for (seed, max_keys) in (0..10).zip([4, 10].into_iter().cycle()) {
        let mut random = fastrand::Rng::with_seed(seed);
        let every = Duration::from_secs(4);
        let summary = SummarySpec {
            by: vec!["in_if".into()],
            sum: vec!["bytes".into(), "packets".into()],
            spread: Some(5 * every),
            max_keys,
            ..SummarySpec::new("t", every)
        };
        let spec = Spec { summaries: vec![summary], keep: Keep::None, ..Spec::new(Decoder::Flow, "t") };
        let plan = Plan::new(spec).unwrap();
        let mut agent = Processor::new(&plan, &Exporters::default());
        let template = set(2, &shorts(&[256, 5, 150, 4, 151, 4, 10, 4, 1, 4, 2, 4]));
        let key_in_result = |key: u64| if max_keys == 10 { key } else { 0 };
        let mut expected = BTreeMap::<_, [u64; 3]>::new();
        let first_second = (NOW_NS / SECOND_NS) as u64;
        for (sequence, now) in (0..).step_by(20).zip(first_second..first_second + 10) {
            let mut records = Vec::new();
            // Short flows span at most two windows.
            let longest = random.choice([3, 7]).unwrap();
            for _ in 0..20 {
                let end = now - random.u64(..3);
                let start = end - random.u64(1..=longest);
                let [key, bytes, packets] = [10, 1 << 32, 100].map(|limit| random.u64(..limit));
                records.extend(words(&[start, end, key, bytes, packets].map(|word| word as u32)));
                for second in start..end {
                    let until = |sum: u64, second: u64| sum * (second - start) / (end - start);
                    let [bytes, packets] = [bytes, packets].map(|sum| until(sum, second + 1) - until(sum, second));
                    let sums = expected.entry((second / 4, key_in_result(key))).or_default();
                    *sums = [sums[0] + u64::from(second + 1 == end), sums[1] + bytes, sums[2] + packets];
                }
            }
            agent.start(sender(1), 0, now as i64 * SECOND_NS);
            agent.fill(&ipfix(1, sequence, &[template.clone(), set(256, &records)]), &mut [0; 2048]);
        }
        let mut merger = plan.aggregations()[0].merger();
        assert!(merger.absorb(&mut agent.into_partials()[0]));
        let mut found = BTreeMap::<_, [u64; 3]>::new();
        for Report { window, rows, .. } in merger.finish(Window::at(NOW_NS, every), true) {
            for row in rows {
                let row: serde_json::Value = serde_json::from_slice(&row.payload).unwrap();
                let [key, count, bytes, packets] =
                    ["in_if", "count", "bytes", "packets"].map(|name| row[name].as_u64().unwrap_or(0));
                let sums = found.entry(((window.start_ns / SECOND_NS) as u64 / 4, key_in_result(key))).or_default();
                *sums = [sums[0] + count, sums[1] + bytes, sums[2] + packets];
            }
        }
        assert_eq!(found, expected, "seed {seed}");
    }
}

#[test]
fn a_backlog_that_fills_its_table_keeps_its_totals() {
    // 35,000 shares exceed the 32,768 rows for two keys.
    let flows = Vec::from_iter((0..7000).map(|index| [0, -10 - index % 50, -5 - index % 50, 1 + index]));
    let [sums, _] = run(&flows, true, true);
    assert_eq!([0, 1].map(|index| sums.values().map(|sum| sum[index]).sum::<u64>()), [7000, 7000 * 7001 / 2]);
    assert!(sums.contains_key(&0), "the shares that do not fit count at their arrival");
}

#[test]
fn flows_without_times_keep_their_rate_in_a_stall() {
    // The second stall has more windows than there are tables.
    for (seconds, is_sflow) in [(4, false), (60, false), (4, true), (60, true)] {
        let (every, end_ns) = (Duration::from_secs(1), NOW_NS + seconds * SECOND_NS);
        let summary = SummarySpec { spread: Some(5 * every), max_keys: 2, ..SummarySpec::new("t", every) };
        let plan = Plan::new(Spec { summaries: vec![summary], ..Spec::new(Decoder::Flow, "t") }).unwrap();
        let (mut agent, mut merger) = (Processor::new(&plan, &Exporters::default()), plan.aggregations()[0].merger());
        let sets = [set(2, &shorts(&[256, 1, 1, 4])), set(256, &words(&[1]))];
        agent.set_stall(NOW_NS..end_ns);
        for sequence in 0..100 * seconds as u32 {
            agent.start(sender(1), 0, end_ns - SECOND_NS - 1);
            agent.fill(&if is_sflow { sflow() } else { ipfix(1, sequence, &sets) }, &mut [0; 2048]);
        }
        assert!(merger.absorb(&mut agent.into_partials()[0]));
        let mut total = 0;
        for Report { window, rows, .. } in merger.finish(Window::at(end_ns, every), true) {
            let [.., Cell::Unsigned(count)] = rows[0].cells[..] else { panic!("{rows:?}") };
            let rate = count as i64 * SECOND_NS / (window.end_ns - window.start_ns);
            assert!((95..=105).contains(&rate), "{count} in {window:?}");
            total += count as i64;
        }
        assert_eq!(total, 100 * seconds);
    }
}

#[test]
fn only_flows_with_a_duration_delay_rows() {
    let every = Duration::from_secs(1);
    let summary = SummarySpec { sum: vec!["bytes".into()], spread: Some(5 * every), ..SummarySpec::new("t", every) };
    let spec = Spec { summaries: vec![summary], correct_clocks: true, ..Spec::new(Decoder::Flow, "t") };
    let plan = Plan::new(spec).unwrap();
    let mut agent = Processor::new(&plan, &Exporters::default());
    let (mut spare, mut merger) = (plan.aggregations()[0].partial(), plan.aggregations()[0].merger());
    let template = set(2, &shorts(&[256, 3, 150, 4, 151, 4, 1, 4]));
    let mut published = Vec::new();
    for second in 0..12 {
        let window = Window::at(NOW_NS + i64::from(second) * SECOND_NS, every);
        let end = (window.start_ns / SECOND_NS) as u32;
        // The fourth flow has lasted for the two windows before it. The others have no duration.
        let record = if second == 3 { [end - 2, end, 200] } else { [end, end, 1] };
        agent.start(sender(1), 0, window.start_ns);
        agent.fill(&ipfix(1, second, &[template.clone(), set(256, &words(&record))]), &mut [0; 2048]);
        spare.set_time(window.end_ns);
        assert!(agent.swap(&mut spare) && merger.absorb(&mut spare));
        for report in merger.finish(window, false).filter(|report| !report.rows.is_empty()) {
            let [.., Cell::Unsigned(bytes)] = report.rows[0].cells[..] else { panic!("{report:?}") };
            published.push((second, (report.window.start_ns - NOW_NS) / SECOND_NS, bytes, report.is_late));
        }
    }
    let prompt = [(0, 0, 1, false), (1, 1, 1, false), (2, 2, 1, false)];
    let held = [(6, 1, 100, true), (7, 2, 100, true), (9, 4, 1, false), (10, 5, 1, false), (11, 6, 1, false)];
    assert_eq!(published, [&prompt[..], &held].concat());
}

/// Returns the rows of summaries that share some filters and fields, for one datagram with flows that have no times.
fn rows_of_batch(flows: &[[u8; 6]], spread: Option<Duration>) -> Vec<Vec<Vec<Cell>>> {
    let names = |text: &str| Vec::from_iter(text.split_whitespace().map(str::to_owned));
    let summary = |(filter, by, sum, others, both_directions): (Option<&str>, _, _, _, _)| SummarySpec {
        filter: filter.map(str::to_owned),
        by: names(by),
        sum: names(sum),
        min: names(others),
        max: names(others),
        distinct: names(others),
        spread,
        both_directions,
        max_keys: 64,
        ..SummarySpec::new("t", Duration::from_secs(1))
    };
    let summaries = [
        (Some("not discarded and in_if > 0"), "format vlan in_if", "bytes", "", true),
        (None, "src_addr src_addr/127", "packets bytes", "", true),
        (Some("not discarded and in_if > 0"), "in_if", "", "in_if", false),
    ];
    let spec = Spec { summaries: summaries.map(summary).into(), keep: Keep::None, ..Spec::new(Decoder::Flow, "t") };
    let plan = Plan::new(spec).unwrap();
    let mut agent = Processor::new(&plan, &Exporters::default());
    let template = set(2, &shorts(&[256, 6, 27, 16, 10, 1, 14, 1, 1, 1, 232, 1, 233, 1]));
    let records = Vec::from_iter(flows.iter().flat_map(|flow| [&[0x20; 15][..], flow].concat()));
    agent.start(sender(1), 0, NOW_NS);
    agent.fill(&ipfix(1, 0, &[template, set(256, &records)]), &mut []);
    let rows = |(aggregation, mut partial): (&Aggregation, Partial)| {
        let mut merger = aggregation.merger();
        assert!(merger.absorb(&mut partial));
        let reports = merger.finish(Window::at(NOW_NS, aggregation.every), true);
        let mut rows = Vec::from_iter(reports.flat_map(|report| report.rows));
        rows.sort_by(|one, other| one.payload.cmp(&other.payload));
        rows.into_iter().map(|row| row.cells).collect()
    };
    plan.aggregations().iter().zip(agent.into_partials()).map(rows).collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn a_batch_gives_the_same_rows_as_single_flows(flows in prop::collection::vec(prop::array::uniform6(0..4_u8), 1..80)) {
        prop_assert_eq!(rows_of_batch(&flows, Some(Duration::from_secs(1))), rows_of_batch(&flows, None));
    }

    #[test]
    fn late_flows_count_at_their_own_times_if_clocks_are_corrected(
        flows in prop::collection::vec((0..900_i64, 1..=5_i64, 1..1000_i64), 1..40),
    ) {
        let mut expected = Sums::new();
        let flows = Vec::from_iter(flows.into_iter().zip(0..).map(|((delay, length, rate), arrival)| {
            let end = arrival - if rate % 2 == 0 { delay } else { delay % 8 };
            (end - length..end).for_each(|second| expected.entry(second).or_default()[1] += rate as u64);
            expected.entry(end - 1).or_default()[0] += 1;
            [arrival, end - length, end, rate * length]
        }));
        prop_assert_eq!(&run(&flows, false, true)[0], &expected);
    }

    #[test]
    fn totals_are_exact_and_a_search_agrees_with_a_summary(
        flows in prop::collection::vec((0..60_i64, -3..12_i64, -1..9_i64, 1..1_i64 << 32), 1..40),
        is_stalled: bool,
    ) {
        let flow = |&(arrival, age, length, bytes): &(i64, i64, i64, i64)| {
            [arrival, arrival - age, arrival - age + length, bytes]
        };
        // The first flow has a duration, so that the windows stay open.
        let mut flows = Vec::from_iter(flows.iter().chain([&(-1, 1, 1, 1)]).map(flow));
        flows.sort_unstable();
        let [summarized, searched] = run(&flows, is_stalled, false);
        let totals = [0, 1].map(|index| summarized.values().map(|sum| sum[index]).sum::<u64>());
        prop_assert_eq!(totals, [flows.len() as u64, flows.iter().map(|flow| flow[3] as u64).sum()]);
        prop_assert!(is_stalled || summarized == searched, "{summarized:?} {searched:?}");
    }
}
