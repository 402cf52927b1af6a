//! Flows that wait for their sampling rate, and the marks on flows whose amounts may be wrong.

use std::time::Duration;

use eventstream_decode::*;
use eventstream_record::time::SECOND_NS;
use eventstream_record::{PayloadQuery, SummarySpec, Window};
use serde_json::{Value, json};

use crate::packets::*;
use crate::{Input, NOW_NS, assert_fields};

const NOW_SECONDS: u64 = (NOW_NS / SECOND_NS) as u64;

fn sampled(domain: u32, samplers: &[u64]) -> Vec<u8> {
    let records = Vec::from_iter(samplers.iter().flat_map(|sampler| [(1, 7), (48, *sampler)]));
    ipfix(domain, 0, &[template(256, &records[..2]), data(256, &records)])
}

fn rate_of(sampler: u64) -> Vec<u8> {
    ipfix(1, 0, &[option(&[(48, sampler)], &[(34, 1000)])])
}

fn scaled() -> Value {
    json!({"sampling_rate": 1000, "incomplete": null})
}

fn unscaled() -> Value {
    json!({"sampling_rate": null, "incomplete": "no_sampling_rate"})
}

#[test]
fn only_the_flows_without_a_rate_wait_and_they_get_it_minutes_later() {
    let mut input = Input::of(Decoder::Flow);
    input.send(rate_of(1));
    let unsampled = json!({"sampling_rate": null, "incomplete": null});
    assert_fields(&input.send(sampled(1, &[2, 1, 3, 0, 2])), &[scaled(), unsampled]);
    assert!(input.wait(899).is_empty());
    assert_eq!(input.exporters.waiting_since_ns(), Some(NOW_NS));
    assert_fields(&input.send_to(1, 1, rate_of(2)), &[scaled(), scaled()]);
    assert_fields(&input.wait(1), &[unscaled()]);
    assert_eq!((input.counts().waiting(), input.counts().get(Counter::Kept)), (0, 5));
    assert_eq!(input.exporters.waiting_since_ns(), None);
}

#[test]
fn the_time_limit_ends_the_wait_of_one_exporter_until_it_announces_a_sampler() {
    let mut input = Input::of(Decoder::Flow);
    for _ in 0..2 {
        assert!(input.send(sampled(1, &[2])).is_empty() && input.wait(300).is_empty());
    }
    assert!(input.send_to(0, 2, sampled(1, &[2])).is_empty());
    assert_fields(&input.wait(300), &[unscaled(), unscaled()]);
    assert_fields(&input.send_to(1, 1, sampled(1, &[2; 8])), &[(); 8].map(|()| unscaled()));
    assert_eq!(input.counts().waiting(), 1, "the other exporter");

    let mut input = input.restarted();
    assert_fields(&input.send(sampled(1, &[2])), &[unscaled()]);
    input.send(rate_of(2));
    assert_fields(&input.send(sampled(1, &[2, 3])), &[scaled()]);
}

#[test]
fn a_full_buffer_drops_no_flow_and_leaves_space_for_those_without_a_template() {
    for max_held_bytes in [0, 4096] {
        let exporters = Exporters::new(FlowLimits { max_held_bytes, ..FlowLimits::default() }, |step| step());
        let mut input = Input::with_exporters(Spec::new(Decoder::Flow, "flows"), exporters);
        let mut events = Vec::from_iter((0..20).flat_map(|_| input.send(sampled(1, &[2]))));
        input.send(ipfix(2, 0, &[data(999, &[(1, 7)])]));
        events.extend(input.wait(0));
        assert_fields(&events, &[(); 20].map(|()| unscaled()));
        assert_eq!(input.counts().waiting(), u64::from(max_held_bytes > 0));
    }
}

#[test]
fn a_waiting_flow_keeps_its_template_and_its_deadline_in_the_next_run() {
    let mut before = Input::of(Decoder::Flow);
    before.send(sampled(1, &[2]));
    before.wait(600);
    before.send(ipfix(1, 1, &[template(256, &[(2, 0), (7, 0)])]));
    let mut after = before.restarted();
    let held: Vec<_> = serde_json::from_value(json!(before.exporters.held())).unwrap();
    after.totals.add(&after.exporters.restore_held(&held));
    assert!(after.wait(299).is_empty());
    assert_fields(&after.wait(1), &[json!({"bytes": 7, "incomplete": "no_sampling_rate"})]);
}

#[test]
fn a_default_rate_from_a_reload_ends_the_wait() {
    let mut before = Input::of(Decoder::Flow);
    before.send(sampled(1, &[2]));
    let spec = Spec { default_sampling_rate: Some(1000), ..Spec::new(Decoder::Flow, "flows") };
    assert_fields(&Input::with_exporters(spec, before.exporters).wait(0), &[scaled()]);
}

#[test]
fn a_marked_flow_makes_the_rows_and_searches_that_add_it_incomplete() {
    let every = Duration::from_secs(10);
    for spread in [None, Some(Duration::from_secs(120))] {
        for (filter, is_incomplete) in [("domain == 1", true), ("domain == 2", false)] {
            let sum = SummarySpec { sum: vec!["bytes".into()], ..SummarySpec::new("total", every) };
            let summary = SummarySpec { filter: Some(filter.into()), spread, ..sum.clone() };
            let mut input = Input::new(Spec { summaries: vec![summary], ..Spec::new(Decoder::Flow, "flows") });
            input.send(sampled(1, &[2]));
            input.agents[0].set_time(NOW_NS + 900 * SECOND_NS);
            let flows = [input.wait(900), input.send(sampled(2, &[0]))].concat();
            let mut partial = input.plan.aggregations()[0].partial();
            partial.set_time(i64::MAX);
            assert!(input.agents[0].swap(&mut partial) && input.mergers[0].absorb(&mut partial));
            let reports = input.mergers[0].finish(Window::at(input.now_ns, every), true);
            let rows = reports.flat_map(|it| it.rows).map(|row| serde_json::from_slice(&row.payload).unwrap());
            let rows: Vec<Value> = rows.collect();
            assert_fields(&rows, &[json!({"bytes": 7, "incomplete": is_incomplete.then_some(true)})]);
            assert!(!is_incomplete || rows[0]["partial"] == true, "{rows:?}");

            let mut query = PayloadQuery::new(Some(filter), Some(&sum), 1 << 20).unwrap();
            flows.iter().for_each(|flow| _ = query.process(b"flows", flow.to_string().as_bytes(), NOW_NS));
            assert_eq!(query.omissions().count(), usize::from(is_incomplete), "{filter}");
        }
    }
}

#[test]
fn after_a_crash_a_total_continues_from_the_checkpoint_and_is_marked_once() {
    let report = |port, age, bytes| ipfix(1, 0, &[described(256, &[(7, port), (150, NOW_SECONDS - age), (85, bytes)])]);
    let expected = |delta: Option<u64>, is_marked: bool| {
        [json!({"delta_bytes": delta, "incomplete": is_marked.then_some("repeated_total")})]
    };
    let mut first = Input::of(Decoder::Flow);
    [1, 2].into_iter().for_each(|port| drop(first.send(report(port, 60, 100))));
    let mut second = first.restarted();
    second.exporters.recover_flows(&first.exporters.flows(), Some(NOW_NS));
    second.wait(10);
    assert_fields(&second.send(report(1, 60, 130)), &expected(Some(30), true));
    assert_fields(&second.send(report(1, 60, 150)), &expected(Some(20), false));
    assert_fields(&second.send(report(3, 60, 150)), &expected(None, true));
    assert_fields(&second.send(report(4, 1, 150)), &expected(None, false));

    // A graceful restart does not clear the doubt about a flow that has not been reported since.
    let mut third = second.restarted();
    third.exporters.restore_flows(&second.exporters.flows(), second.exporters.totals_lost_ns());
    assert_fields(&third.send(report(1, 60, 160)), &expected(Some(10), false));
    assert_fields(&third.send(report(2, 60, 160)), &expected(Some(60), true));
}

#[test]
fn after_a_crash_a_teardown_is_marked_but_its_updates_are_not() {
    let mut input = Input::of(Decoder::Flow);
    input.exporters.recover_flows(&[], Some(NOW_NS));
    for (event, bytes, mark) in [(5, 100, None), (5, 100, None), (2, 900, Some("repeated_total"))] {
        let record = [(148, 1), (150, NOW_SECONDS - 60), (233, event), (231, bytes)];
        assert_fields(&input.send(ipfix(1, 0, &[described(256, &record)])), &[json!({"incomplete": mark})]);
    }
}
