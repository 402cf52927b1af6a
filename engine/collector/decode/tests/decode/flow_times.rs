//! Wrong clocks, late exports, and long flows that keep their start.

use eventstream_decode::*;
use eventstream_record::time::SECOND_NS;
use serde_json::{Value, json};

use crate::packets::{data, described, ipfix, later, template, v5, words};
use crate::{Input, NOW_NS, assert_fields};

const NOW_SECONDS: i64 = NOW_NS / SECOND_NS;

fn correcting() -> Input {
    Input::new(Spec { correct_clocks: true, ..Spec::new(Decoder::Flow, "t") })
}

/// Returns a time as the seconds since the start of the test.
fn seconds(time: &Value) -> Option<i64> {
    Some(time.as_str()?.parse::<jiff::Timestamp>().unwrap().as_second() - NOW_SECONDS)
}

/// Builds a NetFlow v5 datagram with these times for its header, and for the start and end of its flow.
fn v5_at(header: i64, start: i64, end: i64) -> Vec<u8> {
    let uptime_ms = |seconds: i64| (1000 * (seconds + 100_000)) as u32;
    let mut datagram = v5(0, 1);
    datagram[4..12].copy_from_slice(&words(&[uptime_ms(header), (NOW_SECONDS + header) as u32]));
    datagram[48..56].copy_from_slice(&words(&[uptime_ms(start), uptime_ms(end)]));
    datagram
}

#[test]
fn a_wrong_clock_is_corrected_but_a_delay_in_the_engine_is_not() {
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
    input.agents[0].set_stall(NOW_NS..input.now_ns + 1);
    assert_fields(&input.send(v5(1, 1)), &[json!({"start": "2026-03-14T09:26:51Z"})]);
}

#[test]
fn only_a_steady_offset_is_a_wrong_clock() {
    // Each datagram has its arrival, the time in its header and flow, and the stored time.
    for (case, datagrams) in [
        ("a backlog", [[0, 0, 0], [900, 60, 60], [900, 120, 120], [900, 900, 900]]),
        ("a backlog that drains slowly", [[0, 0, 0], [900, 60, 60], [1000, 170, 170], [1100, 280, 280]]),
        ("a backlog and a wrong clock", [[0, -500, 0], [900, -440, 60], [900, -380, 120], [900, 400, 900]]),
        ("a backlog at first", [[900, 0, 900], [900, 60, 60], [900, 120, 120], [900, 900, 900]]),
        ("a clock goes wrong", [[0, 0, 0], [60, 660, 660], [120, 721, 721], [180, 780, 180]]),
        ("a capture in a loop", [[0, -500, 0], [30, -470, 30], [60, -500, 60], [90, -470, 90]]),
        ("a clock is set", [[0, -500, 0], [60, 60, 60], [180, 180, 180], [900, 240, 240]]),
    ] {
        let mut input = correcting();
        for (index, [arrival, sent, stored]) in datagrams.into_iter().enumerate() {
            // Both the engine and the relay restart.
            if index == 1 {
                input = input.restarted();
                input.port += 1;
            }
            input.now_ns = NOW_NS + arrival * SECOND_NS;
            assert_eq!(seconds(&input.send(v5_at(sent, sent, sent))[0]["end"]), Some(stored), "{case}, {index}");
        }
    }
    let replayed = correcting().send(v5_at(-86_400, -86_400, -80_000)).remove(0);
    assert_eq!([seconds(&replayed["start"]), seconds(&replayed["end"])], [Some(-86_400), Some(-80_000)]);
}

#[test]
fn a_step_back_applies_at_once_and_a_correction_continues_below_a_minute() {
    // Each datagram has its arrival, its sequence number, the time in its header and flow, and the stored time.
    for (case, datagrams) in [
        ("a step of 50 s", [[0, 0, 0, 0], [200, 1, 200, 200], [201, 2, 151, 201], [900, 3, 850, 900]]),
        ("a step of 10 minutes", [[0, 0, 0, 0], [200, 1, 200, 200], [201, 2, -399, 201], [202, 3, -398, 202]]),
        ("a step that is repaired", [[0, 0, 0, 0], [200, 1, 200, 200], [201, 2, 151, 201], [202, 3, 202, 202]]),
        ("a fast clock that is set", [[0, 0, 50, 50], [200, 1, 250, 250], [201, 2, 201, 201], [202, 3, 202, 202]]),
        ("an overtaken datagram", [[0, 0, 0, 0], [200, 2, 200, 200], [201, 1, 151, 151], [202, 3, 202, 202]]),
        ("a step after a loss", [[0, 0, 0, 0], [200, 1, 200, 200], [201, 3, 151, 151], [202, 4, 152, 152]]),
        ("a step in a backlog", [[0, 0, 0, 0], [200, 1, 160, 160], [201, 2, 145, 145], [202, 3, 146, 146]]),
        ("a clock near a minute", [[0, 0, -61, 0], [200, 1, 141, 202], [300, 2, 239, 300], [400, 3, 341, 402]]),
    ] {
        let mut input = correcting();
        for [arrival, number, sent, stored] in datagrams {
            input.now_ns = NOW_NS + arrival * SECOND_NS;
            let mut datagram = v5_at(sent, sent, sent);
            datagram[16..20].copy_from_slice(&words(&[number as u32]));
            assert_eq!(seconds(&input.send(datagram)[0]["end"]), Some(stored), "{case}, at {arrival}");
        }
    }
}

#[test]
fn uptimes_without_a_boot_time_are_dated_by_the_most_prompt_export() {
    for clock_error in [0, -1200] {
        let mut input = correcting();
        // Uptimes are in seconds since the counter wrapped. The results are `start`, `delta_start` and `end`.
        for (case, arrival, uptimes, expected) in [
            ("an idle flow, 15 s late", 15, [-91, -90], [Some(14), None, Some(15)]),
            ("an active timeout", 60, [-90, -30], [Some(0), None, Some(60)]),
            ("a kept start across the wrap", 120, [-90, 30], [Some(0), Some(60), Some(120)]),
            ("the flow's rest, 15 s late", 165, [-90, 60], [Some(0), Some(120), Some(150)]),
            ("a flow that was idle for 400 s", 500, [9, 10], [Some(499), None, Some(500)]),
            ("one that was idle for 15 s", 515, [409, 410], [Some(499), None, Some(500)]),
            ("an unnoticed reboot", 900, [10, 20], [Some(890), None, Some(900)]),
        ] {
            input.now_ns = NOW_NS + i64::from(arrival) * SECOND_NS;
            let [start, end] = uptimes.map(|seconds: i32| u64::from((1000 * seconds) as u32));
            let datagram = ipfix(0, 0, &[described(256, &[(1, 100), (22, start), (21, end)])]);
            let flow = input.send(later(arrival + clock_error, datagram)).remove(0);
            assert_eq!(["start", "delta_start", "end"].map(|name| seconds(&flow[name])), expected, "{case}: {flow}");
        }
    }
}

#[test]
fn a_frozen_clock_follows_the_arrivals_after_ten_seconds() {
    let mut input = correcting();
    for arrival in 0..15 {
        input.now_ns = NOW_NS + arrival * SECOND_NS;
        let stored = seconds(&input.send(v5_at(-500, -500, -500))[0]["end"]);
        assert_eq!(stored, Some(if arrival < 10 { 0 } else { arrival }), "second {arrival}");
    }
}

#[test]
fn a_record_with_a_kept_start_begins_at_the_previous_end() {
    let value = |element, seconds| match (element, (NOW_SECONDS + seconds) as u64) {
        (150 | 151, unix) => (element, unix),
        (152 | 153, unix) => (element, 1000 * unix),
        (_, unix) => (element, (unix + 2_208_988_800) << 32),
    };
    for elements in [[22, 21], [150, 151], [152, 153], [154, 155], [150, 153]] {
        let mut input = Input::of(Decoder::Flow);
        for (case, start, end, expected) in [
            ("a short record", 0, 9, None),
            ("the first long one", 0, 10, None),
            ("the second", 0, 120, Some(10)),
            ("a duplicate", 0, 120, Some(10)),
            ("a parallel record", 0, 122, Some(10)),
            ("an overtaken record", 0, 60, None),
            ("a rounded start", 1, 180, Some(120)),
            ("a renewed start", 180, 238, None),
            ("its parallel record", 180, 240, None),
        ] {
            input = input.restarted();
            let record = [(1, 100), value(elements[0], start), value(elements[1], end)];
            let flow = match elements {
                [22, 21] => input.send(v5_at(240, start, end)).remove(0),
                _ => input.send(ipfix(0, 0, &[described(256, &record)])).remove(0),
            };
            let times = [seconds(&flow["start"]), seconds(&flow["delta_start"])];
            assert!(times == [Some(start), expected] && flow["delta_bytes"].is_null(), "{case}, {elements:?}: {flow}");
        }
    }
}

#[test]
fn a_record_continues_only_one_with_the_same_output() {
    let mut input = Input::of(Decoder::Flow);
    let start = NOW_SECONDS as u64;
    for (out_if, end, expected) in [(2, 58, None), (3, 60, None), (2, 118, Some(58)), (3, 120, Some(60))] {
        let record = [(1, 100), (14, out_if), (150, start), (151, start + end)];
        let flow = input.send(ipfix(0, 0, &[described(256, &record)])).remove(0);
        assert_eq!(seconds(&flow["delta_start"]), expected, "{flow}");
    }
}

#[test]
fn the_short_rest_of_a_flow_is_no_parallel_record() {
    let mut input = Input::of(Decoder::Flow);
    for (bytes, end, expected) in [(6000, 60, None), (300, 63, Some(60))] {
        let record = [(1, bytes), (150, NOW_SECONDS as u64), (151, NOW_SECONDS as u64 + end)];
        assert_eq!(seconds(&input.send(ipfix(0, 0, &[described(256, &record)]))[0]["delta_start"]), expected);
    }
}

#[test]
fn long_flows_displace_no_running_total() {
    let exporters = Exporters::new(FlowLimits { max_flows: 16, ..FlowLimits::default() }, |step| step());
    let mut input = Input::with_exporters(Spec::new(Decoder::Flow, "t"), exporters);
    let mut send = |port, counter: (u16, u64), end| {
        input.send(ipfix(0, 0, &[described(256 + counter.0, &[(7, port), counter, (150, 1), (151, end)])]))
    };
    send(0, (85, 100), 60);
    (1..100).for_each(|port| assert_fields(&send(port, (1, 100), 60 * port), &[json!({"delta_start": null})]));
    assert_fields(&send(0, (85, 150), 120), &[json!({"delta_bytes": 50})]);
}
