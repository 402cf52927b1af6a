//! Copies of flows, the edge of the network, and wrong clocks.

use std::time::Duration;

use eventstream_decode::*;
use eventstream_record::time::SECOND_NS;
use eventstream_record::vocabulary::FLOW_MARKS;
use eventstream_record::{PayloadQuery, SummarySpec};
use serde_json::json;

use crate::packets::{data, described, frame, ipfix, later, sample, template, v5};
use crate::{Input, NOW_NS, assert_fields};

fn marking(external: Option<&str>) -> Spec {
    Spec { mark_copies: true, external: external.map(str::to_owned), ..Spec::new(Decoder::Flow, "t") }
}

/// Sends a flow, and returns its marks. The two directions come from different line cards, and reach different agents.
fn marks(input: &mut Input, router: u8, [in_if, out_if, direction]: [u64; 3]) -> String {
    let record = described(256, &[(10, in_if), (14, out_if), (61, direction), (1, 100)]);
    let flow = input.send_to(direction as usize % 2, router, ipfix(direction as u32, 0, &[record])).remove(0);
    Vec::from_iter(FLOW_MARKS.iter().map(|mark| mark.0).filter(|name| flow[name] == true)).join(" ")
}

#[test]
fn only_traffic_that_another_record_reports_is_a_copy() {
    let mut input = Input::new(marking(None));
    for (case, router, flow, expected) in [
        ("ingress of the WAN port", 1, [1, 2, 0], ""),
        ("egress of the WAN port", 1, [2, 1, 1], ""),
        ("egress of the LAN port", 1, [1, 2, 1], "in_copy uncounted"),
        ("ingress, once the LAN port has egress", 1, [1, 2, 0], "out_copy"),
        ("unknown input", 1, [0, 2, 0], "out_copy"),
        ("the router's own traffic", 1, [0, 2, 1], ""),
        ("softflowd", 1, [1, 1, 1], ""),
        ("Juniper", 1, [1, 2, 255], ""),
        ("another router", 2, [1, 2, 1], ""),
    ] {
        assert_eq!(marks(&mut input, router, flow), expected, "{case}");
        assert_eq!(input.plan.take_warnings().concat().contains("`external`"), router == 2, "{case}");
    }
}

#[test]
fn flows_show_the_losses_before_them_and_durations_beyond_the_spread() {
    // Each datagram has ten flows of 2.25 seconds.
    for (case, numbers, lost, spread_seconds, long) in [
        ("no fault", [0, 1, 2, 3, 4, 5, 6], 0.0, 3, None),
        ("reordering", [0, 1, 2, 4, 3, 5, 6], 0.0, 3, None),
        ("a gap", [0, 1, 2, 7, 8, 9, 10], 40.0, 2, Some(3)),
    ] {
        let spread = Some(Duration::from_secs(spread_seconds));
        let summaries = vec![SummarySpec { spread, ..SummarySpec::new("s", Duration::from_secs(1)) }];
        let mut input = Input::new(Spec { mark_doubts: true, summaries, ..Spec::new(Decoder::Flow, "t") });
        let flows = numbers.map(|number| input.send(v5(10 * number, 10))).concat();
        assert_eq!(flows.iter().filter_map(|flow| flow["lost_flows"].as_f64()).sum::<f64>(), lost, "{case}");
        assert_eq!(flows[0]["long_duration"].as_u64(), long, "{case}");
    }
}

#[test]
fn the_excess_of_a_sum_is_reported_in_any_order_of_exports() {
    // Each bit is the direction of one record. Three flows that stand for 1,000 bytes are each reported twice.
    for order in (0..64_u64).filter(|order| order.count_ones() == 3) {
        let mut input = Input::new(Spec { mark_doubts: true, override_sampling_rate: Some(10), ..marking(None) });
        for case in ["the first start", "after an idle hour"] {
            let flows = Vec::from_iter((0..6).flat_map(|bit| {
                input.wait(10);
                input.send(ipfix(0, 0, &[described(256, &[(10, 1), (14, 2), (61, order >> bit & 1), (1, 100)])]))
            }));
            for (direction, copy) in [(0, "in_copy"), (1, "out_copy")] {
                let excess = 1000 * (flows.iter().filter(|flow| flow[copy].is_null()).count() as u64 - 3);
                for original in flows.iter().filter(|flow| flow["direction"] == direction) {
                    assert_eq!(original["doubled_bytes"].as_u64().unwrap_or(0), excess, "{case}, {order:06b}, {copy}");
                }
            }
            input.wait(3600);
        }
    }
}

#[test]
fn a_monitor_expires_unless_its_flows_are_only_long() {
    for (pause_seconds, copy_count) in [(60, 9), (1800, 1), (2400, 0)] {
        let mut input = Input::new(marking(None));
        marks(&mut input, 1, [1, 2, 0]);
        let is_copy = |_: &u32| input.wait(pause_seconds).is_empty() && !marks(&mut input, 1, [1, 2, 1]).is_empty();
        assert_eq!((0..12).filter(is_copy).count(), copy_count, "every {pause_seconds} s");
    }
}

#[test]
fn the_monitors_of_a_switch_without_templates_survive_a_restart() {
    let (mut old, mut new) = (Input::new(marking(None)), Input::new(marking(None)));
    old.send(sample(1, [3, 0, 4], &frame()));
    assert!(old.exporters.version() > 0);
    let saved: Vec<_> = serde_json::from_value(json!(old.exporters.list())).unwrap();
    new.wait(86_400);
    new.exporters.restore(&saved, new.now_ns);
    assert_fields(&new.send(sample(2, [4, 0, 4], &frame())), &[json!({"in_copy": true})]);
}

#[test]
fn totals_count_at_the_external_interfaces() {
    let mut input = Input::new(marking(Some("exporter == 192.0.2.1 and in_if != 2")));
    for (case, router, flow, expected) in [
        ("core router", 2, [1, 2, 0], "uncounted"),
        ("inbound", 1, [1, 2, 0], "in_external"),
        ("its copy", 1, [1, 2, 1], "in_copy in_external uncounted"),
        ("outbound, without egress records", 1, [2, 1, 0], "out_external"),
        ("outbound egress", 1, [2, 1, 1], "in_copy out_external"),
        ("its copy", 1, [2, 1, 0], "out_copy out_external uncounted"),
        ("its copy without out_if", 1, [2, 0, 0], "uncounted"),
        ("no interfaces", 1, [0, 0, 0], "in_external out_external"),
        ("transit", 1, [3, 1, 0], "out_copy in_external out_external"),
        ("its copy", 1, [3, 1, 1], "in_copy in_external out_external uncounted"),
    ] {
        assert_eq!(marks(&mut input, router, flow), expected, "{case}");
        assert_eq!(input.plan.is_external_unmatched(), router == 2, "{case}");
    }
    let mut inside = Input::new(marking(Some("none")));
    assert!(marks(&mut inside, 1, [1, 2, 0]) == "uncounted" && !inside.plan.is_external_unmatched());
    for (filter, advice) in [("out_if == 1", "write only `in_if`"), ("in_iff == 1", "did you mean")] {
        let error = Plan::new(marking(Some(filter))).unwrap_err();
        assert!(error.key == "external" && error.message.contains(advice), "{error}");
    }
}

#[test]
fn a_sum_that_includes_copies_warns() {
    for (mark_copies, filter, expected) in
        [(false, None, "set `mark_copies`"), (true, None, "marked as copies"), (true, Some("not uncounted"), "")]
    {
        let plain = SummarySpec { sum: vec!["bytes".into()], ..SummarySpec::new("t", Duration::from_secs(1)) };
        let mut query = PayloadQuery::new(filter, Some(&plain), 1 << 20).unwrap();
        let summaries = vec![SummarySpec { filter: filter.map(str::to_owned), ..plain }];
        let mut input = Input::new(Spec { mark_copies, summaries, ..marking(None) });
        for source in [3, 4] {
            query.process(b"t", input.send(sample(source, [source, 0, 4], &frame()))[0].to_string().as_bytes(), NOW_NS);
            assert_eq!(query.unseen_fields().count(), 0);
        }
        let warnings = input.plan.take_warnings();
        assert!(warnings.len() == expected.len().min(1) && warnings.concat().contains(expected), "{warnings:?}");
        assert!(!mark_copies || query.take_warnings() == warnings);
    }
}

#[test]
fn a_wrong_clock_is_corrected_but_a_delay_in_the_engine_is_not() {
    let correcting = || Input::new(Spec { correct_clocks: true, ..Spec::new(Decoder::Flow, "t") });
    for (error, end) in [(-1200, "09:26:53"), (61, "09:26:53"), (-60, "09:25:53")] {
        let (mut input, end) = (correcting(), format!("2026-03-14T{end}Z"));
        let own = (NOW_NS / SECOND_NS + i64::from(error)) as u64;
        let totals = |age, bytes| [(150, own - 10), (151, own + age), (85, bytes)];
        // The first report waits for its template, and the second is 5 seconds late.
        input.send(later(error, ipfix(1, 0, &[data(256, &totals(0, 100))])));
        input.wait(300);
        input.send(later(error + 300, ipfix(1, 1, &[template(256, &totals(0, 0))])));
        assert_fields(&input.wait(5), &[json!({"end": end})]);
        let second = input.send(later(error + 300, ipfix(1, 1, &[data(256, &totals(300, 150))])));
        assert_fields(&second, &[json!({"delta_bytes": 50})]);
    }
    let mut input = correcting();
    input.wait(600);
    assert_fields(&input.send(v5(0, 1)), &[json!({"start": "2026-03-14T09:36:51Z"})]);
    input.agents[0].set_stall(NOW_NS..input.now_ns + 1);
    assert_fields(&input.send(v5(1, 1)), &[json!({"start": "2026-03-14T09:26:51Z"})]);
}
