//! Exporters that share an address or reboot, and their losses.

use eventstream_decode::*;
use serde_json::{Value, json};

use crate::packets::*;
use crate::{Input, assert_fields};

fn send(input: &mut Input, port: u16, datagram: Vec<u8>) -> Vec<Value> {
    (input.port, input.now_ns) = (port, input.now_ns + 1000);
    input.send(datagram)
}

/// Returns an input with the saved state of `before`, without the `unknown` keys.
fn restarted(before: &Input, unknown: &[&str]) -> Input {
    let mut saved = [json!(before.exporters.list()), json!(before.exporters.sequences())];
    for list in &mut saved {
        list[0].as_object_mut().unwrap().retain(|key, _| !unknown.contains(&key.as_str()));
    }
    if unknown.contains(&"ports") {
        // Such a file has the next sequence number, which is 11, with a flag in the highest bit.
        saved[1][0]["state"] = json!([1u64 << 63 | 11, false]);
    }
    let (after, [list, sequences]) = (Input { now_ns: before.now_ns, ..Input::of(Decoder::Flow) }, saved);
    after.exporters.restore_sequences(&serde_json::from_value::<Vec<_>>(sequences).unwrap(), after.now_ns);
    after.exporters.restore(&serde_json::from_value::<Vec<_>>(list).unwrap(), after.now_ns);
    after
}

#[test]
fn each_port_has_its_own_templates_rates_and_sequence_also_after_a_restart() {
    let (mut input, flow) = (Input::of(Decoder::Flow), |number| ipfix(1, number, &[data(256, &[(0, 7)])]));
    send(&mut input, 1, ipfix(1, 0, &[template(256, &[(1, 0)]), option(&[(149, 1)], &[(34, 10)])]));
    send(&mut input, 2, ipfix(1, 0, &[template(256, &[(2, 0)])]));
    for mut input in [restarted(&input, &[]), input] {
        assert_fields(&send(&mut input, 1, flow(4)), &[json!({"bytes": 7, "sampling_rate": 10})]);
        assert_fields(&send(&mut input, 2, flow(0)), &[json!({"packets": 7, "sampling_rate": null})]);
        assert_eq!(input.exporters.list()[0].lost, 3);
        assert!(send(&mut input, 3, flow(0)).is_empty(), "a third port cannot know which template to use");
    }
}

#[test]
fn losses_omit_healthy_exporters_and_templates() {
    let mut input = Input::of(Decoder::Flow);
    for (domain, number) in [(1, 10), (2, 10), (1, 11), (2, 20)] {
        input.send(ipfix(domain, number, &[described(256, &[(1, 7)])]));
    }
    let losses = input.exporters.losses();
    assert_eq!(Vec::from_iter(losses.iter().map(|one| (one.domain, one.lost, one.templates.len()))), [(2, 9, 0)]);
}

#[test]
fn state_without_ports_applies_to_any_port() {
    let mut before = Input::of(Decoder::Flow);
    before.send(ipfix(1, 10, &[template(256, &[(1, 0)]), option(&[(149, 1)], &[(34, 10)])]));
    let mut after = restarted(&before, &["by_port", "dropped", "ports", "drops"]);
    for (number, set) in [(20, data(256, &[(1, 7)])), (21, described(256, &[(1, 7)]))] {
        assert_fields(&after.send(ipfix(1, number, &[set])), &[json!({"bytes": 7, "sampling_rate": 10})]);
    }
    assert_eq!(after.exporters.list()[0].lost, 9);
}

#[test]
fn only_a_reboot_invalidates_templates() {
    let (layout, flow) = (set(0, &shorts(&[256, 1, 1, 4])), set(256, &words(&[7])));
    for (case, first_uptime_ms, (seconds, uptime_ms, number), is_reboot) in [
        ("reboot", 9_000_000, (90, 30_000, 1), true),
        ("reboot without a clock", 9_000_000, (-1_000_000_000, 30_000, 1), true),
        ("long after a reboot", 60_000, (900, 800_000, 70), true),
        ("late datagram", 60_000, (-50, 10_000, 1), false),
        ("uptime wrap", u32::MAX - 999, (2, 1000, 501), false),
        ("clock step", 60_000, (3600, 61_000, 501), false),
        ("sequence reset", 9_000_000, (60, 9_060_000, 0), false),
    ] {
        for port in [1, 2] {
            let mut input = Input::of(Decoder::Flow);
            send(&mut input, 1, v9_at(0, first_uptime_ms, 500, &layout));
            for mut input in [restarted(&input, &[]), input] {
                let held = send(&mut input, port, v9_at(seconds, uptime_ms, number, &flow)).is_empty();
                send(&mut input, port, v9_at(seconds, uptime_ms, number + 1, &layout));
                let found = (held, input.wait(1).len(), input.exporters.list()[0].lost);
                assert_eq!(found, (is_reboot, is_reboot.into(), 0), "{case}, port {port}");
            }
        }
    }
}

#[test]
fn data_from_before_a_reboot_never_gets_a_new_template() {
    let (mut input, flow) = (Input::of(Decoder::Flow), set(256, &words(&[7])));
    input.send(v9_at(0, 9_000_000, 500, &flow));
    input.send(v9_at(60, 5000, 0, &set(0, &shorts(&[256, 1, 1, 4]))));
    input.send(v9_at(0, 9_000_000, 501, &flow));
    assert_eq!(input.send(v9_at(60, 5000, 1, &flow)).len(), 1);
    let exporter = &input.exporters.list()[0];
    assert_eq!((input.counts().dropped(Dropped::NoTemplate), exporter.lost, exporter.restarts), (2, 0, 1));
}

#[test]
fn ipfix_shows_a_reboot_by_a_pause_and_a_new_sequence_or_by_its_boot_time() {
    let boot = |seconds: i64| option(&[(149, 1)], &[(160, (crate::NOW_NS / 1_000_000 + seconds * 1000) as u64)]);
    for (seconds, number, first, count) in
        [(60, 0, vec![], 0), (-60, 0, vec![], 1), (60, 501, boot(30), 0), (60, 501, boot(-899), 1)]
    {
        let mut input = Input::of(Decoder::Flow);
        input.send(ipfix(1, 500, &[template(256, &[(1, 0)]), boot(-900)]));
        assert_eq!(input.send(later(seconds, ipfix(1, number, &[first, data(256, &[(1, 7)])]))).len(), count);
    }
}

#[test]
fn ports_may_share_a_sequence_or_have_their_own() {
    let lost = |messages: &[(u16, u32)]| {
        let mut input = Input::of(Decoder::Flow);
        messages.iter().for_each(|&(port, number)| _ = send(&mut input, port, v5(number, 1)));
        assert_eq!(input.counts().get(Counter::ExportersRefused), 0);
        input.exporters.list()[0].lost
    };
    assert_eq!(lost(&[(1, 10), (2, 900), (1, 11), (2, 901), (1, 14)]), 2);
    assert_eq!(lost(&[(1, 10), (1, 11), (2, 900), (2, 901)]), 0);
    assert_eq!(lost(&[(1, 10), (2, 10), (1, 11), (2, 11), (2, 12), (1, 13), (2, 13), (1, 14)]), 1, "in step");
    assert_eq!(lost(&[(1, 10), (2, 11), (2, 12), (1, 13), (2, 15), (1, 14), (1, 16), (2, 18)]), 1, "shared");
    assert_eq!(lost(&Vec::from_iter((1..600).filter(|at| *at != 400).map(|at| (at, at.into())))), 1, "changing");
    assert_eq!(lost(&[10, 11, 12, 13, 14, 11, 12, 15].map(|number| (1, number))), 0, "a run of duplicates");
    assert_eq!(lost(&[10, 50, 51, 5, 6, 7, 8, 9, 10, 11, 12].map(|number| (1, number))), 39, "a restart");
}

#[test]
fn loss_is_exact_however_an_exporter_numbers_its_records() {
    for seed in 0..40 {
        let (is_inclusive, counts_options) = (seed & 1 == 1, seed & 2 == 2);
        let (mut input, mut random) = (Input::of(Decoder::Flow), fastrand::Rng::with_seed(seed));
        let (mut number, mut lost) = (u32::MAX - 200, 0);
        for index in 0..80 {
            let (count, has_option) = (random.u32(1..6), index % 3 == 0);
            let mut sets = vec![described(256, &[(1, 1)]); count as usize];
            sets.extend(has_option.then(|| option(&[(149, 1)], &[(34, 1)])));
            let size = count + u32::from(has_option && counts_options);
            let datagram = ipfix(1, number.wrapping_add(if is_inclusive { size } else { 0 }), &sets);
            if index > 30 && index % 7 == 0 {
                lost += u64::from(size)
            } else {
                _ = input.send(datagram)
            }
            number = number.wrapping_add(size);
        }
        assert_eq!(input.exporters.list()[0].lost, lost, "seed {seed}");
    }
}

#[test]
fn drops_that_exporters_report_count_once() {
    let mut input = Input::of(Decoder::Flow);
    for (number, source, drops) in [(1, 3, 5), (2, 4, 100), (4, 3, 9), (3, 3, 7), (5, 3, 9), (6, 4, 1)] {
        input.send(sample(number, [source, drops, 4], &[]));
    }
    assert_eq!(json!(input.exporters.list()[0].dropped), json!({"samples": 110}));
    let mut input = restarted(&input, &[]);
    input.send(sample(7, [3, 11, 4], &[]));
    input.send(ipfix(1, 0, &[10, 25].map(|total| option(&[(144, 1)], &[(166, total)]))));
    let dropped = Vec::from_iter(input.exporters.list().into_iter().map(|exporter| exporter.dropped));
    assert_eq!(json!(dropped), json!([{"unsent_flows": 25}, {"samples": 2}]));
}

#[test]
fn an_ipfix_reboot_is_found_without_its_first_messages_or_a_clock() {
    for (last, seconds, number, is_reboot) in [
        (5_000_000, 120, 150, true),
        (5_000_000, -1_000_000_000, 30, true),
        (5_000_000, 10, 150, false),
        (5000, 120, 150, false),
        (u32::MAX - 90_000, 120, 150, false),
    ] {
        let mut input = Input::of(Decoder::Flow);
        input.send(ipfix(1, last, &[template(256, &[(1, 0)])]));
        input.wait(120);
        let events = input.send(later(seconds, ipfix(1, number, &[data(256, &[(1, 7)])])));
        assert_eq!(events.is_empty(), is_reboot, "{last} to {number} after {seconds} s");
    }
}

#[test]
fn an_exporter_with_its_own_port_and_domain_keeps_its_rate_to_itself() {
    for (domain, port, rate) in [(1, 1, Some(10)), (1, 2, None), (0, 1, Some(10)), (0, 2, None)] {
        let (mut input, flow) = (Input::of(Decoder::Flow), || described(256, &[(1, 7)]));
        send(&mut input, 1, ipfix(domain, 0, &[option(&[(144, 1)], &[(34, 10)]), flow()]));
        assert_fields(&send(&mut input, port, ipfix(2, 0, &[flow()])), &[json!({"sampling_rate": rate})]);
    }
}

#[test]
fn a_port_that_sends_only_options_speaks_for_the_whole_device() {
    let mut input = Input::of(Decoder::Flow);
    send(&mut input, 1, ipfix(0, 0, &[option(&[(144, 1)], &[(34, 10)])]));
    assert_fields(&send(&mut input, 2, ipfix(2, 0, &[described(256, &[(1, 7)])])), &[json!({"sampling_rate": 10})]);
}

#[test]
fn a_netflow_exporter_keeps_its_rate_from_other_formats_and_source_ids() {
    let flow = || described(256, &[(1, 7)]);
    let as_v9 = |mut set: Vec<u8>| {
        set[1] = 0;
        set
    };
    let v9_flow = |domain| v9(domain, &[as_v9(template(256, &[(1, 7)])), data(256, &[(1, 7)])]);
    let v9_rate = v9(0, &[set(1, &shorts(&[300, 4, 4, 1, 4, 34, 4])), set(300, &words(&[0, 10]))]);
    for other in [ipfix(0, 0, &[flow()]), v9_flow(1)] {
        let mut input = Input::of(Decoder::Flow);
        send(&mut input, 1, v9_rate.clone());
        assert_fields(&send(&mut input, 1, v9_flow(0)), &[json!({"sampling_rate": 10})]);
        assert_fields(&send(&mut input, 2, other), &[json!({"sampling_rate": null})]);
    }
}

#[test]
fn flows_that_wait_for_their_rate_get_it_after_a_takeover() {
    let mut before = Input::of(Decoder::Flow);
    assert_eq!(send(&mut before, 1, ipfix(1, 0, &[described(256, &[(48, 3), (1, 7)])])), [] as [Value; 0]);
    let mut after = restarted(&before, &[]);
    after.totals.add(&after.exporters.restore_held(&before.exporters.held()));
    assert_eq!(after.counts().get(Counter::Held), 1);
    let events = send(&mut after, 1, ipfix(1, 1, &[option(&[(48, 3)], &[(50, 10)])]));
    assert_fields(&events, &[json!({"bytes": 7, "sampling_rate": 10})]);
}

#[test]
fn totals_continue_on_a_new_port_after_an_outage() {
    for (pause, number, delta) in [(60, 510, Some(200)), (0, 510, None), (60, 900, None)] {
        let (mut input, report) = (Input::of(Decoder::Flow), |bytes| [described(256, &[(150, 9), (85, bytes)])]);
        send(&mut input, 1, ipfix(1, 500, &report(100)));
        input.wait(pause);
        assert_fields(&send(&mut input, 2, ipfix(1, number, &report(300))), &[json!({"delta_bytes": delta})]);
    }
}

#[test]
fn separately_numbered_options_after_a_pause_are_no_reboot() {
    for first in [0, 150] {
        let mut input = Input::of(Decoder::Flow);
        input.send(ipfix(1, 99_999, &[option(&[(149, 1)], &[(34, 10)]), described(256, &[(85, 100)])]));
        for round in 1..4_u32 {
            input.wait(60);
            let message = |number: u32, set| later(60 * round as i32, ipfix(1, number + round, &[set]));
            input.send(message(first, option(&[(149, 1)], &[(36, 60)])));
            let events = input.send(message(100_000, data(256, &[(85, 100 + u64::from(round))])));
            assert_fields(&events, &[json!({"delta_bytes": 1, "sampling_rate": 10})]);
        }
        let exporter = &input.exporters.list()[0];
        assert_eq!((exporter.lost, exporter.restarts), (0, 0));
    }
}

#[test]
fn sockets_that_reorder_the_shared_sequence_of_known_ports_cause_no_loss() {
    let lost = Vec::from_iter((0..24).map(|seed| {
        let (mut input, mut random) = (Input::of(Decoder::Flow), fastrand::Rng::with_seed(seed));
        let mut numbers = Vec::from_iter(1000..1400_u32);
        for batch in numbers[8..].chunks_mut(random.usize(3..40)) {
            let turns = [(); 4].map(|()| random.u8(..));
            batch.sort_by_key(|number| turns[*number as usize % 4]);
        }
        numbers.into_iter().for_each(|number| _ = send(&mut input, 1 + number as u16 % 8, v5(number, 1)));
        input.exporters.list()[0].lost
    }));
    assert_eq!(lost, [0; 24]);
}
