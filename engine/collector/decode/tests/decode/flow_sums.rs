//! The amounts that flows add to sums: repeated counters, and sampling rates.

mod incomplete;

use std::time::Duration;

use eventstream_decode::*;
use eventstream_record::{PayloadQuery, SummarySpec, Window};
use serde_json::{Value, json};

use crate::packets::*;
use crate::{Input, NOW_NS, assert_fields};

fn spec() -> Spec {
    let summary = SummarySpec { sum: vec!["bytes".into()], ..SummarySpec::new("total", Duration::from_secs(10)) };
    Spec { summaries: vec![summary], ..Spec::new(Decoder::Flow, "flows") }
}

/// Returns the sum of bytes, after checking that a search of the events agrees with the summary.
fn total(spec: Spec, records: &[Vec<(u16, u64)>]) -> Value {
    let mut query = PayloadQuery::new(None, spec.summaries.first(), 1 << 20).unwrap();
    let mut input = Input::new(spec);
    for (index, record) in records.iter().enumerate() {
        let events = input.send_to(index % 3, 1, ipfix(1, index as u32, &[described(256, record)]));
        assert!(query.process(b"flows", events[0].to_string().as_bytes(), NOW_NS));
    }
    let row = query.finish().unwrap().rows(Window::at(NOW_NS, Duration::from_secs(10))).next().unwrap();
    let searched = serde_json::from_slice::<Value>(&row.payload).unwrap()["bytes"].take();
    assert_eq!(input.flush()[0]["bytes"], searched);
    searched
}

#[test]
fn a_teardown_adds_only_what_its_updates_have_not() {
    let sum = |events: &[[u64; 3]]| {
        total(
            spec(),
            &Vec::from_iter(events.iter().map(|&[id, event, bytes]| vec![(148, id), (233, event), (231, bytes)])),
        )
    };
    assert_eq!(sum(&[[1, 5, 600], [1, 5, 300], [1, 2, 900]]), 900);
    assert_eq!(sum(&[[1, 5, 600], [2, 2, 50], [1, 2, 900]]), 950, "a lost update, and a short connection");
    assert_eq!(sum(&[[1, 2, 600], [1, 5, 70], [1, 2, 70]]), 670, "a reused id");
}

#[test]
fn running_totals_add_their_increase() {
    let sum = |reports: &[[u64; 3]]| {
        total(
            spec(),
            &Vec::from_iter(reports.iter().map(|&[start, end, bytes]| vec![(150, start), (151, end), (85, bytes)])),
        )
    };
    assert_eq!(sum(&[[1, 2, 100], [1, 4, 300], [1, 3, 200], [1, 4, 300], [1, 5, 400]]), 400, "late and repeated");
    assert_eq!(sum(&[[1, 2, 100], [2, 3, 300]]), 400, "another flow");
    assert_eq!(sum(&[[1, 2, 100], [1, 3, 30], [1, 4, 50]]), 150, "a reset");
    assert_eq!(total(spec(), &[2, 3, 3].map(|reason| vec![(136, reason), (85, 100)])), 200, "no start time");
    assert_eq!(total(spec(), &[100, 200].map(|bytes| vec![(85, bytes), (1, 100)])), 200, "deltas beside totals");
    let per_application = [[1, 900], [2, 100], [1, 1000], [2, 150]].map(|[app, bytes]| vec![(95, app), (85, bytes)]);
    assert_eq!(total(spec(), &per_application), 1150);
    let unset_time = ipfix(1, 0, &[described(256, &[(150, 0), (1, 7)])]);
    assert_fields(&Input::new(spec()).send(unset_time), &[json!({"start": null})]);
}

#[test]
fn totals_survive_a_restart_and_a_new_limit_and_a_full_table_is_counted() {
    let start = (NOW_NS / 1_000_000_000 - 60) as u64;
    let report = |port, bytes| ipfix(1, 0, &[described(256, &[(7, port), (150, start), (85, bytes)])]);
    let (mut before, mut after) = (Input::new(spec()), Input::new(spec()));
    before.send(report(0, 100));
    after.exporters.restore_flows(&serde_json::from_value::<Vec<_>>(json!(before.exporters.flows())).unwrap(), None);
    after.exporters.set_limits(FlowLimits { max_flows: 16, ..FlowLimits::default() });
    assert_fields(&after.send(report(0, 150)), &[json!({"bytes": 150, "delta_bytes": 50})]);
    (1..=16).for_each(|port| _ = after.send(report(port, 1)));
    assert_eq!(after.counts().get(Counter::FlowsRefused), 0);
    assert_fields(&after.send(report(0, 170)), &[json!({"delta_bytes": null, "incomplete": "repeated_total"})]);
    assert_eq!(after.counts().get(Counter::FlowsRefused), 1);
    after.send_to(0, 2, report(0, 100));
    (17..100).for_each(|port| _ = after.send(report(port, 1)));
    assert_fields(&after.send_to(0, 2, report(0, 130)), &[json!({"delta_bytes": 30})]);
}

#[test]
fn sums_use_the_exact_rate_of_each_algorithm() {
    let sum = |rate: Record<'_>| total(spec(), &[[&[(1, 1000)], rate].concat()]);
    assert_eq!(sum(&[(305, 100), (306, 50)]), 1500);
    assert_eq!(sum(&[(307, 100), (308, 900)]), 10_000);
    assert_eq!(sum(&[(304, 3), (305, 1), (306, 0), (309, 4), (310, 9)]), 2250);
    assert_eq!(sum(&[(311, f64::from(0.001_f32).to_bits())]), 1_000_000);
}

#[test]
fn an_element_replaces_the_built_in_field_of_its_name() {
    let element =
        |name: &str, id| Element { name: name.into(), enterprise: 0, id, element_type: ElementType::Unsigned };
    let spec =
        Spec { elements: vec![element("dscp", 98), element("bytes", 23)], filter: Some("dscp == 9".into()), ..spec() };
    let record = vec![(1, 5), (23, 7), (34, 10), (195, 8), (98, 9)];
    assert_eq!(total(spec.clone(), &[record]), 70);
    let events = Input::new(Spec { filter: None, ..spec }).send(ipfix(1, 0, &[described(256, &[(1, 5), (195, 8)])]));
    assert_fields(&events, &[json!({"bytes": null, "dscp": null})]);
}

/// Returns the rate of a flow with template 256 in domain 1, or 0.
fn rate(options: &[Vec<u8>], record: Record<'_>) -> u64 {
    let mut input = Input::new(spec());
    input.send_to(1, 1, ipfix(1, 0, options));
    let events = [input.send(ipfix(1, 0, &[described(256, &[&[(1, 1)], record].concat())])), input.wait(900)].concat();
    events[0]["sampling_rate"].as_u64().unwrap_or(0)
}

#[test]
fn a_rate_applies_only_within_its_scope() {
    let of = |scope: Record<'_>, rate| option(scope, &[(34, rate)]);
    for element in [10, 14, 138, 141, 143, 144, 234, 302] {
        let options = [of(&[(element, 5)], 50), of(&[(element, 6)], 60)];
        assert_eq!([5, 6, 7].map(|value| rate(&options, &[(element, value)])), [50, 60, 0], "{element}");
        assert_eq!([rate(&options, &[]), rate(&options[..1], &[])], [0, 50], "{element}");
    }
    assert_eq!(rate(&[of(&[(145, 256)], 10), of(&[(145, 257)], 20), of(&[(149, 1)], 30)], &[]), 10);
    assert_eq!(rate(&[of(&[(145, 257)], 20), of(&[(149, 2)], 30)], &[]), 0);
    assert_eq!(rate(&[of(&[(145, 256), (10, 5)], 10), of(&[(145, 257), (10, 5)], 20)], &[(10, 5)]), 10);
    assert_eq!(rate(&[of(&[(149, 1)], 10), of(&[(149, 1)], 20), of(&[(149, 1)], 10)], &[]), 10);
    let interfaces = [of(&[(10, 5)], 50), of(&[(10, 6)], 60)];
    assert_eq!([0, 1].map(|direction| rate(&interfaces, &[(10, 5), (14, 6), (61, direction)])), [50, 60]);
}

#[test]
fn a_selection_sequence_multiplies_the_rates_of_its_selectors() {
    let options = [
        option(&[(301, 9)], &[(10, 5), (302, 1), (302, 2), (302, 3)]),
        option(&[(302, 1)], &[(304, 5), (4, 6)]),
        option(&[(302, 2)], &[(304, 1), (305, 1), (306, 9)]),
        option(&[(302, 3)], &[(304, 6), (329, 0), (330, 999), (331, 0), (332, 99), (331, 500), (332, 649)]),
    ];
    assert_eq!([rate(&options, &[(301, 9)]), rate(&options[..3], &[(301, 9)])], [40, 0]);
}

#[test]
fn with_a_default_flows_wait_briefly_for_their_rate_and_keep_their_template() {
    let mut input = Input::new(Spec { default_sampling_rate: Some(3), ..spec() });
    let record = |sampler| [(1, 7), (48, sampler)];
    for set in [data(256, &record(1)), data(256, &record(2)), template(256, &record(0)), template(256, &[(2, 0)])] {
        assert!(input.send(ipfix(1, 0, &[set])).is_empty());
    }
    let events = input.send_to(1, 1, ipfix(2, 0, &[option(&[(48, 1)], &[(34, 10)])]));
    assert_fields(&events, &[json!({"bytes": 7, "sampling_rate": 10, "domain": 1})]);
    assert!(input.wait(4).is_empty());
    assert_fields(&input.wait(1), &[json!({"bytes": 7, "sampling_rate": 3, "incomplete": null})]);
    assert_fields(&input.send(ipfix(1, 0, &[data(256, &[(2, 3)])])), &[json!({"packets": 3})]);
    assert_eq!(input.counts().waiting(), 0);
}

#[test]
fn the_smallest_network_gives_the_default_rate() {
    let rates = [(30, 20), (31, 10)].map(|(bits, rate)| DefaultRate::new([192, 0, 2, 0].into(), bits, rate));
    let mut input = Input::new(Spec { default_sampling_rates: rates.into(), default_sampling_rate: Some(5), ..spec() });
    let events = [1, 2, 4].map(|host| input.send_to(0, host, ipfix(1, 0, &[described(256, &[(1, 1)])])));
    assert_fields(&events.concat(), &[10, 20, 5].map(|rate| json!({"sampling_rate": rate})));
}

#[test]
fn a_new_rate_applies_from_its_arrival_and_a_late_one_does_not_undo_it() {
    let (mut input, flow) = (Input::new(spec()), ipfix(1, 0, &[data(256, &[(1, 7)])]));
    for (seconds, rate) in [(0, 10), (2, 20), (1, 10)] {
        input.send(later(seconds, ipfix(1, 0, &[option(&[(149, 1)], &[(34, rate)])])));
        input.send(&flow);
        input.wait(1);
    }
    let events = [input.send(ipfix(1, 0, &[template(256, &[(1, 0)])])), input.send(&flow)].concat();
    assert_fields(&events, &[10, 20, 20, 20].map(|rate| json!({"sampling_rate": rate})));
}

#[test]
fn totals_of_different_flows_are_not_subtracted() {
    for element in [44, 45, 70, 351] {
        assert_eq!(total(spec(), &[100, 300].map(|bytes| vec![(element, bytes), (85, bytes)])), 400, "{element}");
    }
    let report = |end, duration_ms, bytes| vec![(151, end), (161, duration_ms), (85, bytes)];
    assert_eq!(total(spec(), &[report(10, 1000, 100), report(70, 1000, 300)]), 400);
    assert_eq!(total(spec(), &[report(10, 1000, 100), report(70, 61_000, 300)]), 300);
}

#[test]
fn totals_that_a_crash_may_have_doubled_are_counted() {
    for (is_crash, age, count) in [(true, 60, 1), (true, 0, 0), (false, 60, 0)] {
        let record = [(150, (NOW_NS / 1_000_000_000 - age) as u64), (85, 100)];
        let (mut before, mut after) = (Input::new(spec()), Input::new(spec()));
        before.send(ipfix(1, 0, &[template(256, &record)]));
        after.exporters.restore(&before.exporters.list(), NOW_NS);
        if is_crash {
            after.exporters.recover_flows(&[], Some(NOW_NS));
        } else {
            after.exporters.restore_flows(&[], None);
        }
        after.wait(10);
        after.send(ipfix(1, 0, &[data(256, &record)]));
        assert_eq!([Counter::FlowsBeforeCrash, Counter::FlowsRefused].map(|one| after.counts().get(one)), [count, 0]);
        assert_eq!(after.exporters.list()[0].is_loss_incomplete, is_crash);
    }
}

#[test]
fn a_sampler_that_is_no_longer_announced_yields_to_its_replacement() {
    let mut input = Input::new(spec());
    for (round, (sampler, rate)) in (0..).zip([(1, 10), (2, 0), (2, 0), (2, 0), (2, 20), (1, 0)]) {
        let sets = [option(&[(48, sampler)], &[(34, sampler * 10)]), described(256, &[(1, 7)])];
        let events = input.send(later(60 * round, ipfix(1, 0, &sets)));
        assert_eq!(events[0]["sampling_rate"].as_u64().unwrap_or(0), rate, "round {round}");
        input.wait(60);
    }
}

#[test]
fn flows_wait_for_their_sampler_although_another_is_known() {
    let (mut input, sampler) = (Input::new(spec()), |id| option(&[(48, id)], &[(34, id * 10)]));
    assert!(input.send(ipfix(1, 0, &[sampler(1), described(256, &[(1, 7), (48, 2)])])).is_empty());
    assert_fields(&input.send(ipfix(1, 2, &[sampler(2)])), &[json!({"sampling_rate": 20})]);
}

#[test]
fn options_apply_to_earlier_flows_of_their_message_without_delay_or_reordering() {
    for (element, rate) in [(34, Some(20)), (36, None)] {
        let mut input = Input::new(spec());
        let sets = [described(256, &[(1, 1)]), option(&[(149, 1)], &[(element, 20)]), data(256, &[(1, 2)])];
        for number in [0, 3] {
            let events = input.send(ipfix(1, number, &sets));
            assert_fields(&events, &[1, 2].map(|bytes| json!({"bytes": bytes, "sampling_rate": rate})));
        }
        assert_eq!((input.counts().waiting(), input.exporters.list()[0].lost), (0, 0));
    }
}

#[test]
fn a_start_may_jitter_but_parallel_and_successive_flows_stay_apart() {
    for (shift_ms, duration_ms, pause, delta) in [
        (1, 5000, 60, Some(200)),
        (-999, 5000, 60, Some(200)),
        (999, 5000, 60, Some(200)),
        (1500, 5000, 60, None),
        (1, 5000, 0, None),
        (500, 400, 60, None),
    ] {
        let mut input = Input::new(spec());
        for port in 0..20 {
            let start = 1_700_000_000_000 + 500 * port;
            let report =
                |start, end, bytes| ipfix(1, 0, &[described(256, &[(7, port), (152, start), (153, end), (85, bytes)])]);
            input.send(report(start, start + duration_ms, 100));
            input.wait(pause);
            let events = input.send(report(start.wrapping_add_signed(shift_ms), start + 9000, 300));
            assert_fields(&events, &[json!({"delta_bytes": delta})]);
        }
    }
}

#[test]
fn a_sampler_that_is_announced_less_often_is_not_replaced() {
    let mut input = Input::new(spec());
    for round in 0..30 {
        let samplers = if round % 10 == 0 { 1..3 } else { 1..2 };
        let mut sets = Vec::from_iter(samplers.map(|id| option(&[(48, id)], &[(34, id * 10)])));
        sets.push(described(256, &[(1, 7)]));
        let events = input.send(later(60 * round, ipfix(1, 0, &sets)));
        assert!(round < 10 || events[0]["sampling_rate"].is_null(), "round {round}");
        input.wait(60);
    }
}

#[test]
fn a_flow_that_reuses_the_id_of_a_finished_one_counts_in_full() {
    for (counter, last) in [(85, (136, 3)), (231, (233, 2))] {
        let report = |start, end| vec![(148, 7), (152, start), (153, end), last, (counter, 100)];
        assert_eq!(total(spec(), &[report(5000, 5010), report(5300, 5310)]), 200);
    }
    let report = |start| vec![(148, 7), (152, start), (153, 9000), (136, 3), (85, 100)];
    assert_eq!(total(spec(), &[report(5000), report(5001)]), 100, "a repeated report");
}
