//! Copies of flows, the edge of the network, and doubts.

use std::time::Duration;

use eventstream_decode::*;
use eventstream_record::vocabulary::FLOW_MARKS;
use eventstream_record::{PayloadQuery, SummarySpec};
use serde_json::{Value, json};

use crate::packets::{data, described, frame, ipfix, sample, set, shorts, template, v5, words};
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
        ("unknown input", 1, [0, 2, 0], ""),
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
                let originals = flows.iter().filter(|flow| flow["direction"] == direction);
                let doubled = originals.filter_map(|flow| flow["doubled_bytes"].as_u64()).max();
                assert_eq!(doubled.unwrap_or(0), excess, "{case}, {order:06b}, {copy}");
            }
            input.wait(3600);
        }
    }
}

/// The input and output interface, the direction, the bytes, and the last byte of the source and of the destination.
type Export = [u32; 6];

fn billing() -> Input {
    sampled_billing(1)
}

fn sampled_billing(rate: u32) -> Input {
    let filter = Some("not dst_uncounted".to_owned());
    let summaries = vec![SummarySpec { filter, ..SummarySpec::new("s", Duration::from_secs(1)) }];
    Input::new(Spec { mark_doubts: true, summaries, override_sampling_rate: Some(rate), ..marking(None) })
}

/// Sends the same exports once a minute.
fn minutes(input: &mut Input, count: u32, exports: &[Export]) -> Vec<Value> {
    let template = set(2, &shorts(&[256, 6, 10, 4, 14, 4, 61, 4, 1, 4, 8, 4, 12, 4]));
    let datagram = ipfix(0, 0, &[template, set(256, &words(exports.as_flattened()))]);
    Vec::from_iter((0..count).flat_map(|_| {
        input.wait(60);
        input.totals.add(&input.exporters.expire(input.now_ns));
        input.send(&datagram)
    }))
}

/// Adds up a field of the flows that lack a mark.
fn sum<'a>(flows: impl IntoIterator<Item = &'a Value>, field: &str, mark: &str) -> u64 {
    flows.into_iter().filter(|flow| flow[mark].is_null()).filter_map(|flow| flow[field].as_u64()).sum()
}

#[test]
fn a_total_is_right_or_has_a_doubt_and_addresses_count_once() {
    // Host 1 sends 1,000 bytes a minute to host 2. The results are the router's total and its doubt.
    for (case, mut exports, expected) in [
        ("both directions", [[1, 2, 0, 1000, 1, 2], [1, 2, 1, 1000, 1, 2]], [1000, 0]),
        ("ingress without out_if", [[1, 0, 0, 1000, 1, 2], [1, 2, 1, 1000, 1, 2]], [1000, 0]),
        ("MPLS and BGP", [[1, 0, 0, 1, 8, 9], [1, 2, 1, 1000, 1, 2]], [1001, 1]),
        ("MPLS and other traffic", [[1, 3, 0, 5000, 8, 9], [1, 2, 1, 1000, 1, 2]], [6000, 0]),
        ("a third is seen at ingress", [[1, 2, 0, 300, 1, 2], [1, 2, 1, 1000, 1, 2]], [1300, 300]),
        ("most is seen at ingress", [[1, 2, 0, 700, 1, 2], [1, 2, 1, 1000, 1, 2]], [700, 300]),
        ("a congested output", [[1, 2, 0, 1000, 1, 2], [1, 2, 1, 600, 1, 2]], [1000, 0]),
        ("source NAT", [[1, 2, 0, 1000, 1, 2], [1, 2, 1, 1000, 9, 2]], [1000, 0]),
        ("destination NAT", [[1, 2, 0, 1000, 1, 9], [1, 2, 1, 1000, 1, 2]], [1000, 0]),
        ("NAT without out_if", [[1, 0, 0, 1000, 1, 9], [1, 2, 1, 1000, 1, 2]], [1000, 0]),
        ("egress without in_if", [[1, 2, 0, 1000, 1, 2], [0, 2, 1, 1000, 1, 2]], [2000, 1000]),
        ("one-sided records", [[1, 0, 0, 1000, 1, 2], [0, 2, 1, 1000, 1, 2]], [2000, 1000]),
        ("one-sided records of one port", [[1, 0, 0, 1000, 1, 2], [0, 1, 1, 500, 2, 1]], [1500, 0]),
    ] {
        for order in ["ingress first", "egress first"] {
            let flows = minutes(&mut billing(), 40, &exports);
            let last = &flows[flows.len() - 2..];
            assert_eq!(sum(last, "bytes", "in_copy"), expected[0], "{case}, {order}");
            let doubt = sum(last, "in_doubt_bytes", "in_copy");
            assert!(doubt.abs_diff(expected[1]) <= expected[1] / 5, "{case}, {order}: {doubt}");
            for (field, host, mark) in
                [("src_addr", "0.0.0.1", "src_uncounted"), ("dst_addr", "0.0.0.2", "dst_uncounted")]
            {
                let bytes = sum(flows.iter().filter(|flow| flow[field] == host), "bytes", mark);
                // Records of different sizes cannot cancel each other exactly.
                let tolerance = if exports[0][3] == exports[1][3] { 0 } else { 2000 };
                assert!(bytes.abs_diff(40_000) <= tolerance, "{case}, {order}, {field}: {bytes}");
            }
            exports.reverse();
        }
    }
}

#[test]
fn an_address_keeps_its_traffic_beside_other_hosts() {
    // Another network's traffic matches the path. Host 2 receives 1,000 bytes a minute.
    let others = [[1, 2, 0, 50_000, 1, 999], [1, 2, 1, 50_000, 1, 999]];
    for (case, own) in [
        ("both directions", [[1, 2, 1, 1000, 1, 2], [1, 2, 0, 1000, 1, 2]]),
        ("only ingress", [[1, 2, 0, 500, 1, 2]; 2]),
        ("only egress", [[1, 2, 1, 500, 1, 2]; 2]),
        ("the public address of a NAT", [[1, 2, 0, 1000, 1, 2], [1, 2, 1, 1000, 1, 555]]),
        ("its inside address", [[1, 2, 0, 1000, 1, 555], [1, 2, 1, 1000, 1, 2]]),
        ("two links with different monitors", [[3, 4, 0, 500, 1, 2], [5, 6, 1, 500, 1, 2]]),
    ] {
        // Samples need some records as evidence.
        for (rate, learning_minutes) in [(1, 0), (100, 8)] {
            let mut input = sampled_billing(rate);
            minutes(&mut input, learning_minutes, &[others, own].concat());
            let flows = minutes(&mut input, 30, &[others, own].concat());
            let bytes = sum(flows.iter().filter(|flow| flow["dst_addr"] == "0.0.0.2"), "bytes", "dst_uncounted");
            assert_eq!(bytes, 30_000, "{case}, 1 in {rate}");
        }
    }
}

#[test]
fn copies_count_again_when_their_originals_stop_or_fall_behind() {
    let both = [[1, 2, 1, 1000, 1, 2], [1, 2, 0, 1000, 1, 2]];
    for (case, pause_seconds, bytes, missing) in
        [("a removed monitor", 0, 1000, 3000), ("a long pause", 2400, 1000, 0), ("a flood", 0, 100_000, 100_000)]
    {
        let mut input = billing();
        minutes(&mut input, 10, &both);
        input.wait(pause_seconds);
        let flows = minutes(&mut input, 10, &[[1, 2, 1, bytes, 1, 2]]);
        let sums = ["bytes", "in_doubt_bytes"].map(|field| sum(&flows, field, "in_copy"));
        assert_eq!(sums, [10 * u64::from(bytes) - missing, missing], "{case}");
    }
}

#[test]
fn a_burst_counts_once_if_its_copy_arrives_first() {
    for (case, usual_out_if, [out_if, copy_out_if]) in
        [("a busy pair", 2, [2, 2]), ("a new pair", 2, [3, 3]), ("no out_if", 0, [0, 2])]
    {
        let usual = [[1, 2, 1, 10, 1, 2], [1, usual_out_if, 0, 10, 1, 2]];
        let mut input = billing();
        minutes(&mut input, 5, &usual);
        let mut flows = minutes(&mut input, 1, &[[1, copy_out_if, 1, 4000, 1, 2], [1, out_if, 0, 4000, 1, 2]]);
        flows.extend(minutes(&mut input, 5, &usual));
        assert_eq!(["bytes", "in_doubt_bytes"].map(|field| sum(&flows, field, "in_copy")), [4050, 0], "{case}");
        assert_eq!(sum(&flows, "bytes", "dst_uncounted"), 4050, "{case}");
    }
}

#[test]
fn of_repeated_bursts_without_originals_only_the_first_is_missing_and_in_doubt() {
    for out_if in [2, 3] {
        let mut input = billing();
        let mut flows = Vec::new();
        for _ in 0..4 {
            flows.extend(minutes(&mut input, 50, &[[1, 2, 0, 10, 1, 2], [1, 2, 1, 10, 1, 2]]));
            flows.extend(minutes(&mut input, 1, &[[1, out_if, 1, 4000, 1, 3]]));
        }
        assert!(sum(&flows, "in_doubt_bytes", "in_copy") >= 4000, "{out_if}");
        flows.retain(|flow| flow["bytes"] == 4000);
        assert_eq!(["in_copy", "dst_uncounted"].map(|mark| sum(&flows, "bytes", mark)), [12_000, 16_000], "{out_if}");
    }
}

#[test]
fn sparse_samples_follow_their_interface() {
    let mut random = fastrand::Rng::with_seed(1);
    let mut input = sampled_billing(4096);
    // Each of 20 pairs has a sample every five minutes in each direction. One more has only egress samples.
    let flows = Vec::from_iter((0..100).flat_map(|_| {
        let mut exports = Vec::from_iter((0..8).map(|index| [1, random.u32(2..22), index % 2, 1500, 1, 2]));
        exports.push([1, 99, 1, 1500, 1, 2]);
        minutes(&mut input, 1, &exports)
    }));
    let counted =
        |is_lone| sum(flows.iter().filter(|flow| (flow["out_if"] == 99) == is_lone), "bytes", "in_copy") / 1500;
    assert!((400..412).contains(&counted(false)) && counted(true) >= 92, "{:?}", [false, true].map(counted));
}

#[test]
fn a_full_table_of_addresses_warns() {
    let mut input = Input::new(Spec { filter: Some("src_uncounted and dst_uncounted".into()), ..marking(None) });
    let template = set(2, &shorts(&[256, 4, 14, 4, 61, 4, 8, 4, 12, 4]));
    let mut warns = |round: u32| {
        let records = Vec::from_iter((1000 * round..1000 * (round + 1)).flat_map(|host| [2, 1, host, host]));
        input.send(ipfix(0, 0, &[template.clone(), set(256, &words(&records))]));
        input.plan.take_warnings().concat().contains("is full")
    };
    assert!(!warns(0) && (1..40).any(warns));
}

#[test]
fn the_noise_of_sampling_is_no_doubt() {
    let mut random = fastrand::Rng::with_seed(1);
    let mut input = Input::new(Spec { mark_doubts: true, override_sampling_rate: Some(10), ..marking(None) });
    for minute in 0..200 {
        let mut sampled_bytes = || (0..300).map(|_| if random.u8(..10) == 0 { 1500 } else { 0 }).sum();
        let flows = minutes(&mut input, 1, &[1, 0].map(|direction| [1, 2, direction, sampled_bytes(), 1, 2]));
        assert!(minute < 4 || flows[0]["in_copy"] == true && flows[1]["in_doubt_bytes"].is_null(), "{flows:?}");
    }
}

#[test]
fn matches_survive_a_restart_until_they_are_contradicted() {
    let mut switch = Input::new(marking(None));
    switch.send(sample(1, [3, 0, 4], &frame()));
    assert!(switch.exporters.version() > 0);
    switch.wait(86_400);
    assert_fields(&switch.restarted().send(sample(2, [4, 0, 4], &frame())), &[json!({"in_copy": true})]);

    let mpls = [[3, 0, 0, 1, 8, 9], [3, 4, 1, 1000, 1, 2]];
    let mut router = billing();
    minutes(&mut router, 1, &mpls);
    assert_eq!(sum(&minutes(&mut router.restarted(), 1, &mpls), "bytes", "in_copy"), 1001);

    // Older files have only `monitors`.
    let mut saved = json!(switch.exporters.list());
    saved[0]["monitors"] = json!([["192.0.2.1", 3, false]]);
    saved[0].as_object_mut().unwrap().remove("paths");
    let mut upgraded = billing();
    upgraded.exporters.restore(&serde_json::from_value::<Vec<_>>(saved).unwrap(), NOW_NS);
    assert_eq!([(); 2].map(|()| sum(&minutes(&mut upgraded, 1, &mpls), "bytes", "in_copy")), [1, 1001]);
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
        ("transit", 1, [3, 1, 0], "in_external out_external"),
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
fn a_sum_leaves_out_copies_unless_it_chooses_them() {
    for (input_filter, filter, count) in [(None, None, 1), (None, Some("direction"), 2), (Some("direction"), None, 2)] {
        let plain = SummarySpec { sum: vec!["bytes".into()], ..SummarySpec::new("t", Duration::from_secs(1)) };
        let mut query = PayloadQuery::new(filter.or(input_filter), Some(&plain), 1 << 20).unwrap();
        let summaries = vec![SummarySpec { filter: filter.map(str::to_owned), ..plain }];
        let mut input = Input::new(Spec { filter: input_filter.map(str::to_owned), summaries, ..marking(None) });
        let flows = [3, 4].map(|source| input.send(sample(source, [source, 0, 4], &frame()))[0].to_string());
        assert_eq!(flows.iter().filter(|flow| query.process(b"t", flow.as_bytes(), NOW_NS)).count(), count);
        assert_eq!(input.flush()[0]["count"], count);
        assert!(query.unseen_fields().count() == 0 && query.take_warnings().is_empty());
    }
}

#[test]
fn a_copy_is_not_taken_for_a_translated_one_if_its_original_was_not_tracked() {
    let mut input = Input::new(marking(None));
    let template = set(2, &shorts(&[256, 5, 10, 4, 14, 4, 61, 4, 1, 4, 12, 4]));
    let send = |input: &mut Input, direction, host: u32, count| {
        let records = [1, 2, direction, 1000, 0x0a00_0000 + host].repeat(count);
        input.send(ipfix(0, 0, &[template.clone(), set(256, &words(&records))])).remove(0)
    };
    // Tracking pauses after 65,536 ingress records.
    (0..66).for_each(|_| drop(send(&mut input, 0, 1, 1000)));
    send(&mut input, 0, 2, 1);
    assert_fields(&[send(&mut input, 1, 2, 1)], &[json!({"uncounted": true, "dst_uncounted": true})]);
    input.wait(60);
    send(&mut input, 0, 1, 1);
    assert_fields(&[send(&mut input, 1, 3, 1)], &[json!({"dst_uncounted": null, "counts_by_address": true})]);
}

#[test]
fn the_first_egress_record_finds_an_original_whose_bytes_were_deferred() {
    let mut input = Input::new(marking(None));
    let template = set(2, &shorts(&[256, 4, 10, 4, 14, 4, 61, 4, 1, 4]));
    let mut send = |record: [u32; 4], count| {
        input.send(ipfix(0, 0, &[template.clone(), set(256, &words(&record.repeat(count)))])).remove(0)
    };
    send([3, 4, 0, 1], 2);
    (0..66).for_each(|_| drop(send([1, 2, 0, 1000], 1000)));
    send([3, 4, 0, 1_000_000], 2);
    assert_eq!(send([3, 4, 1, 1_000_000], 2)["in_copy"], true);
}

#[test]
fn numbers_that_include_their_own_message_show_no_loss() {
    let mut input = Input::new(Spec { mark_doubts: true, ..Spec::new(Decoder::Flow, "t") });
    let mut number = 0;
    for size in [20, 30, 30, 30, 12, 30, 30] {
        number += size;
        let sets = [template(256, &[(1, 0)]), data(256, &vec![(1, 100); size])];
        assert!(input.send(ipfix(0, number as u32, &sets))[0]["lost_flows"].is_null(), "{number}");
    }
}

#[test]
fn out_counters_replace_zeros_and_warn_if_they_differ() {
    for (case, setting, [in_count, out_count], expected, is_warned) in [
        ("ingress", None, [5, 0], json!({"bytes": 500, "packets": 5}), false),
        ("egress", None, [0, 7], json!({"bytes": 700, "packets": 7}), false),
        ("repeated", None, [5, 5], json!({"bytes": 500}), false),
        ("different", None, [5, 7], json!({"bytes": 500, "reverse_bytes": null}), true),
        ("replies", Some(("reverse_bytes", 23)), [5, 7], json!({"bytes": 500, "reverse_bytes": 700}), false),
        ("only replies", Some(("reverse_bytes", 23)), [0, 7], json!({"bytes": 0, "reverse_bytes": 700}), false),
        ("ignored", Some(("bytes", 1)), [5, 7], json!({"bytes": 500}), false),
    ] {
        let element = |(name, id): (&str, u16)| Element {
            name: name.into(),
            enterprise: 0,
            id,
            element_type: ElementType::Unsigned,
        };
        let mut input =
            Input::new(Spec { elements: Vec::from_iter(setting.map(element)), ..Spec::new(Decoder::Flow, "t") });
        let record = [(1, 100 * in_count), (2, in_count), (23, 100 * out_count), (24, out_count)];
        assert_fields(&input.send(ipfix(0, 0, &[described(256, &record)])), &[expected]);
        assert_eq!(input.plan.take_warnings().concat().contains("OUT_BYTES"), is_warned, "{case}");
    }
}
