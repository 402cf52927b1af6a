use std::time::Duration;

use eventstream_decode::*;
use eventstream_record::SummarySpec;
use serde_json::json;

use crate::packets::*;
use crate::{Input, NOW_NS, assert_fields};

fn bytes_template() -> Vec<u8> {
    set(2, &shorts(&[256, 1, 1, 4]))
}

#[test]
fn netflow5_has_all_fields_across_an_uptime_wrap() {
    let expected = json!({
        "source": "192.0.2.1", "format": "netflow5", "exporter": "192.0.2.1", "domain": 0,
        "start": "2026-03-14T09:26:51Z", "end": "2026-03-14T09:26:53.250Z", "src_addr": "10.0.0.1",
        "dst_addr": "10.0.0.2", "src_port": 1234, "dst_port": 443, "protocol": 6, "bytes": 1500, "packets": 3,
        "sampling_rate": 10, "in_if": 1, "out_if": 2, "tcp_flags": 18, "tos": 0, "src_as": 64500, "dst_as": 64501,
        "src_mask": 24, "dst_mask": 16, "next_hop": "0.0.0.0",
    });
    assert_eq!(Input::of(Decoder::Flow).send(v5(0, 1)), [expected]);
}

#[test]
fn consecutive_flows_each_report_their_own_origin() {
    // Element 130 is the address of the original exporter.
    let sets = [set(2, &shorts(&[256, 1, 130, 4])), set(256, &words(&[0x0a00_0001, 0x0a00_0002, 0]))];
    let mut input = Input::of(Decoder::Flow);
    for (host, domain) in [(1, 1), (1, 2), (2, 2)] {
        let source = format!("192.0.2.{host}");
        let expected = ["10.0.0.1", "10.0.0.2", &source]
            .map(|exporter| json!({"source": source, "format": "ipfix", "exporter": exporter, "domain": domain}));
        assert_eq!(input.send_to(0, host, ipfix(domain, 0, &sets)), expected);
    }
    assert_fields(&input.send_to(0, 2, v5(0, 1)), &[json!({"format": "netflow5", "domain": 0})]);
}

#[test]
fn the_longest_origin_is_complete() {
    let (address, plan) = ([0xab; 16], Plan::new(Spec::new(Decoder::Flow, "flows")).unwrap());
    let (mut processor, mut buffer) = (Processor::new(&plan, &Exporters::default()), [0; 1024]);
    processor.start(address, 0, NOW_NS);
    let (bytes, _) = processor.fill(&v9(u32::MAX, &[set(0, &shorts(&[256, 1, 1, 4])), set(256, &[0; 4])]), &mut buffer);
    let flow: serde_json::Value = serde_json::from_slice(events(&buffer[..bytes]).next().unwrap().1).unwrap();
    let address = std::net::Ipv6Addr::from(address).to_string();
    assert_fields(&[flow], &[json!({"source": address, "exporter": address, "domain": u32::MAX})]);
}

#[test]
fn sampled_frames_are_parsed_in_sflow_and_ipfix() {
    let element = Element { name: "service".into(), enterprise: 32_473, id: 1, element_type: ElementType::String };
    let mut input = Input::new(Spec { elements: vec![element], ..Spec::new(Decoder::Flow, "flows") });
    let events = [input.send(sflow()), input.send(rich_ipfix())].concat();
    let packet = json!({
        "src_addr": "2001:db8::1", "dst_addr": "2001:db8::2", "protocol": 6, "dst_port": 443, "tcp_flags": 2,
        "vlan": 7, "tos": 0xb8, "src_mac": "00:00:5e:00:53:02", "packets": 1,
    });
    assert_fields(&events, &[packet.clone(), packet]);
    let sflow = json!({"exporter": "198.51.100.1", "bytes": 1514, "sampling_rate": 512, "in_if": 5, "out_if": null, "dst_as": 64503});
    let ipfix = json!({"service": "web", "bytes": 900, "sampling_rate": 100, "start": "2026-03-14T09:26:52.995Z"});
    assert_fields(&events, &[sflow, ipfix]);
}

#[test]
fn sampling_rates_come_from_options_of_any_domain_or_from_the_configuration() {
    // The scope's type is 1, which is also the element for bytes.
    let options = v9(0, &[set(1, &shorts(&[300, 4, 8, 1, 4, 48, 4, 34, 4])), set(300, &words(&[9, 1, 10, 9, 2, 20]))]);
    let data = v9(5, &[set(0, &shorts(&[256, 1, 48, 4])), set(256, &words(&[2, 1, 3]))]);
    for (override_sampling_rate, rates) in [(None, [20, 10, 7]), (Some(4), [4; 3])] {
        let spec = Spec { default_sampling_rate: Some(7), override_sampling_rate, ..Spec::new(Decoder::Flow, "flows") };
        let mut input = Input::new(spec);
        assert!(input.send_to(1, 1, &options).is_empty());
        assert_fields(&[input.send(&data), input.wait(5)].concat(), &rates.map(|rate| json!({"sampling_rate": rate})));
    }
}

#[test]
fn data_waits_for_a_template_that_any_agent_may_receive_or_replace() {
    let (mut input, data) = (Input::of(Decoder::Flow), ipfix(1, 0, &[set(256, &words(&[5, 6]))]));
    assert!(input.send(&data).is_empty() && input.send_to(0, 2, &data).is_empty());
    assert_eq!(input.counts().waiting(), 2);
    input.buffer_bytes = 0;
    assert!(input.send_to(1, 1, ipfix(1, 0, &[bytes_template()])).is_empty());
    assert_fields(&input.wait(1), &[json!({"bytes": 5}), json!({"bytes": 6})]);
    assert_eq!(input.send(&data).len(), 2);
    input.send_to(2, 1, ipfix(1, 0, &[set(2, &shorts(&[256, 2, 2, 4, 1, 4]))]));
    assert_fields(&input.send(&data), &[json!({"packets": 5, "bytes": 6})]);

    input.totals.add(&input.exporters.expire(NOW_NS + 3600 * 1_000_000_000));
    let counts = input.counts();
    assert_eq!((counts.get(Counter::Decoded), counts.waiting(), counts.dropped(Dropped::NoTemplate)), (6, 0, 1));
}

#[test]
fn templates_and_options_survive_a_restart() {
    let mut before = Input::of(Decoder::Flow);
    before.send(ipfix(
        1,
        0,
        &[bytes_template(), set(3, &shorts(&[300, 2, 1, 149, 4, 34, 4])), set(300, &words(&[1, 64]))],
    ));
    let saved: Vec<ExporterInfo> = serde_json::from_value(json!(before.exporters.list())).unwrap();
    let mut after = Input::of(Decoder::Flow);
    after.exporters.restore(&saved, NOW_NS);
    assert_fields(&after.send(ipfix(1, 1, &[set(256, &words(&[5]))])), &[json!({"bytes": 5, "sampling_rate": 64})]);
}

#[test]
fn limits_are_counted_and_recover_when_exporters_expire() {
    let exporters = Exporters::new(
        FlowLimits { max_exporters: 1, max_templates: 1, max_held_bytes: 2000, max_flows: 16 },
        |step| step(),
    );
    let mut input = Input::with_exporters(Spec::new(Decoder::Flow, "flows"), exporters);
    input.send(ipfix(
        1,
        0,
        &[bytes_template(), set(2, &shorts(&[257, 1, 1, 4])), set(257, &[1; 4]), set(257, &[1; 4])],
    ));
    let second = ipfix(1, 0, &[bytes_template(), set(256, &[1; 4])]);
    assert!(input.send_to(0, 2, &second).is_empty());
    assert_eq!(input.send_to(0, 2, v5(0, 1)).len(), 1);
    let counts = input.counts();
    assert_eq!([Counter::ExportersRefused, Counter::TemplatesRefused].map(|counter| counts.get(counter)), [2, 1]);
    assert_eq!([Dropped::HeldLimit, Dropped::ExporterLimit].map(|reason| counts.dropped(reason)), [1, 1]);
    input.totals.add(&input.exporters.expire(NOW_NS + 3 * 3600 * 1_000_000_000));
    assert_eq!(input.send_to(0, 2, &second).len(), 1);
}

#[test]
fn sequence_numbers_reveal_loss_but_not_reordering_or_restarts() {
    let mut input = Input::of(Decoder::Flow);
    let steps = [(u32::MAX - 1, 0, 0), (0, 0, 0), (6, 4, 0), (2, 2, 0), (6, 2, 0), (8, 2, 0), (0, 2, 1), (2, 2, 1)];
    for (index, (sequence, lost, restarts)) in steps.into_iter().enumerate() {
        input.send_to(index % 3, 1, v5(sequence, 2));
        let exporter = &input.exporters.list()[0];
        assert_eq!((exporter.lost, exporter.restarts), (lost, restarts), "step {index}");
    }
}

#[test]
fn duplicates_do_not_hide_loss() {
    let mut input = Input::of(Decoder::Flow);
    [0, 30, 40, 50, 40, 50].into_iter().for_each(|sequence| _ = input.send(v5(sequence, 10)));
    assert_eq!(input.exporters.list()[0].lost, 20);
}

#[test]
fn a_duration_gives_the_missing_end() {
    let sets = [set(2, &shorts(&[256, 2, 150, 4, 161, 4])), set(256, &words(&[1_773_480_413, 1500]))];
    assert_fields(&Input::of(Decoder::Flow).send(ipfix(1, 0, &sets)), &[json!({"end": "2026-03-14T09:26:54.500Z"})]);
}

#[test]
fn keep_corrects_the_rate_and_summaries_see_every_flow() {
    let summary = SummarySpec { sum: vec!["bytes".into()], ..SummarySpec::new("total", Duration::from_secs(10)) };
    let mut input =
        Input::new(Spec { keep: Keep::OneIn(10), summaries: vec![summary], ..Spec::new(Decoder::Flow, "flows") });
    assert_fields(&input.send(v5(0, 30)), &vec![json!({"sampling_rate": 100, "bytes": 1500}); 3]);
    assert_eq!(input.counts().get(Counter::SampledOut), 27);
    let row = json!({"start": "2026-03-14T09:26:50Z", "end": "2026-03-14T09:27:00Z", "count": 30, "bytes": 450_000});
    assert_eq!(input.flush(), [row]);
}

#[test]
fn the_buffer_size_does_not_change_the_events() {
    let mut input = Input::of(Decoder::Flow);
    let expected = input.send(v5(0, 3));
    for buffer_bytes in 0..500 {
        input.buffer_bytes = buffer_bytes;
        assert_eq!(input.send(v5(0, 3)), expected);
    }
}

#[test]
fn elements_are_read_by_their_meaning() {
    const DAY_MS: u64 = 86_400_000;
    let boot_ms = NOW_NS as u64 / 1_000_000 - 40 * DAY_MS;
    let cases: [(&[_], _); _] = [
        (&[(4, 58), (11, 135)], json!({"icmp_type": 135, "icmp_code": null})),
        (&[(4, 58), (32, 0), (139, 0x0104)], json!({"icmp_type": 1, "icmp_code": 4})),
        (&[(4, 58), (11, 0)], json!({"icmp_type": null})),
        (&[(4, 1), (11, 0)], json!({"icmp_type": 0, "icmp_code": 0})),
        (&[(4, 17), (182, 0), (183, 0), (180, 9), (181, 53)], json!({"src_port": 9, "dst_port": 53})),
        (&[(4, 6), (182, 9), (183, 80), (180, 0), (181, 0)], json!({"src_port": 9, "dst_port": 80})),
        (&[(160, boot_ms), (22, 10 * DAY_MS)], json!({"start": "2026-02-12T09:26:53Z"})),
        (&[(89, 129)], json!({"discarded": true, "discard_reason": 129})),
        (&[(89, 64), (195, 46)], json!({"discarded": null, "dscp": 46})),
        (
            &[(233, 3), (227, 9), (230, 1)],
            json!({"discarded": true, "firewall_event": 3, "nat_src_port": 9, "nat_event": 1}),
        ),
    ];
    for (record, expected) in cases {
        assert_fields(&Input::of(Decoder::Flow).send(ipfix(1, 0, &[described(256, record)])), &[expected]);
    }
}

#[test]
fn sflow_marks_discards_and_the_direction() {
    for (source, output, expected) in [
        (3, 0x4000_0102, json!({"direction": 0, "discarded": true, "discard_reason": 258, "exporter": "192.0.2.1"})),
        (4, 4, json!({"direction": 1, "discarded": null})),
        (0x0100_0003, 0x8000_0002, json!({"direction": null, "discarded": null, "out_if": null})),
    ] {
        assert_fields(&Input::of(Decoder::Flow).send(sample(1, [source, 0, output], &[])), &[expected]);
    }
}

#[test]
fn mpls_carries_ip_or_ethernet() {
    let source = |inner: &[u8]| {
        let outer = [&shorts(&[0, 0, 0, 0, 0, 0, 0x8847, 1, 0x0140]), inner].concat();
        Input::of(Decoder::Flow).send(sample(1, [3, 0, 4], &outer))[0]["src_addr"].take()
    };
    assert_eq!(source(&frame()[22..]), "2001:db8::1");
    assert_eq!(source(&[vec![0; 4], frame()].concat()), "2001:db8::1");
    for first in [0, 0x45, 0x4a, 0x62] {
        let mut inner = frame();
        inner[0] = first;
        assert_eq!(source(&inner), "2001:db8::1");
        inner[20..22].copy_from_slice(&[8, 6]);
        assert!(source(&inner).is_null());
    }
}
