//! Lookups in flows, and the keys of summaries that go with them.

use std::sync::Arc;
use std::time::Duration;

use eventstream_core::memory::{data_path_allocations, on_data_path};
use eventstream_decode::{
    ColumnType, Decoder, Exporters, Keep, LookupField, LookupSource, LookupSpec, Plan, SharedTable, Spec, TableBuilder,
    TableValue,
};
use eventstream_record::{FlowInputs, PayloadQuery, QueryOptions, SummarySpec, Window};
use serde_json::json;

use crate::packets::{described, ipfix, set, shorts, v5, v9, words};
use crate::{Input, NOW_NS, assert_fields, sender};

pub fn lookup(key: &str, source: LookupSource, prefix: &str, fields: &[(&str, ColumnType)]) -> LookupSpec {
    let field = |&(name, column_type): &(&str, _)| LookupField {
        name: name.to_owned(),
        column: name.to_owned(),
        column_type,
        default: None,
    };
    let fields = Some(fields.iter().map(field).collect());
    LookupSpec {
        key: vec![key.to_owned()],
        source,
        prefix: prefix.to_owned(),
        fields,
        fills: true,
        is_worldwide: false,
    }
}

fn publish(shared: &SharedTable, network: &str, bits: u8, number: u64) {
    let mut table = TableBuilder::new(Some(0));
    let row = table.row(&[TableValue::Unsigned(number)]).unwrap();
    table.insert(&[], Some((network.parse().unwrap(), bits)), row, 1).unwrap();
    shared.publish(table.finish().unwrap());
}

/// Returns a lookup that fills `src_as` for one network.
pub fn as_lookup(network: &str, bits: u8, number: u64) -> (LookupSpec, Arc<SharedTable>) {
    let shared = Arc::new(SharedTable::default());
    publish(&shared, network, bits, number);
    (lookup("src_addr", LookupSource::Table(shared.clone()), "src_", &[("as", ColumnType::Number)]), shared)
}

#[test]
fn a_built_in_field_is_filled_only_on_request_and_only_where_it_is_unset() {
    let lookups = vec![as_lookup("10.0.0.0", 24, 1).0, as_lookup("10.0.0.0", 8, 2).0];
    let spec = Spec { lookups, filter: Some("src_as != 9 or not src_as".into()), ..Spec::new(Decoder::Flow, "t") };
    let mut input = Input::new(spec.clone());
    let mut src_as = |address: u32, own: Option<u32>| {
        let template = [shorts(&[256, 1 + u16::from(own.is_some()), 8, 4]), own.map_or(vec![], |_| shorts(&[16, 4]))];
        let record = words(&Vec::from_iter([address].into_iter().chain(own)));
        input.send(ipfix(1, 0, &[set(2, &template.concat()), set(256, &record)])).remove(0)["src_as"].clone()
    };
    let (near, far, outside) = (0x0a00_0001, 0x0a01_0001, 0x0b00_0001);
    let cases = [(near, None), (near, Some(0)), (near, Some(7)), (far, Some(0)), (outside, Some(0)), (outside, None)];
    assert_eq!(json!(cases.map(|(address, own)| src_as(address, own))), json!([1, 1, 7, 2, 0, null]));
    assert_eq!(input.counts().lookups(), [[3, 3], [4, 2]]);
    let lookups = vec![LookupSpec { fills: false, ..spec.lookups[0].clone() }];
    assert!(Plan::new(Spec { lookups, ..spec }).unwrap_err().message.contains("set `fill: true`"));
}

#[test]
fn a_customer_behind_nat_counts_once_whichever_address_is_listed() {
    let template = set(2, &shorts(&[256, 5, 10, 4, 14, 4, 61, 4, 1, 4, 12, 4]));
    let download = ipfix(0, 0, &[template, set(256, &words(&[1, 2, 0, 100, 0x0b00_0001, 1, 2, 1, 100, 0x0a00_0001]))]);
    for (case, network, bits) in [("inside", "10.0.0.0", 8), ("public", "11.0.0.0", 8), ("both", "10.0.0.0", 7)] {
        let table = LookupSource::Table(as_lookup(network, bits, 1).1);
        let lookups = vec![lookup("dst_addr", table, "dst_", &[("customer", ColumnType::Number)])];
        let filter = Some("dst_customer and not dst_uncounted".into());
        let mut input = Input::new(Spec { lookups, filter, mark_copies: true, ..Spec::new(Decoder::Flow, "t") });
        input.send(&download);
        assert_eq!([(); 3].map(|()| input.send(&download).len()), [1; 3], "{case}");
    }
}

#[test]
fn an_upload_counts_at_the_edge_although_its_ingress_record_lacks_the_output() {
    let template = set(2, &shorts(&[256, 6, 10, 4, 14, 4, 61, 4, 1, 4, 8, 4, 12, 4]));
    let table = LookupSource::Table(as_lookup("10.0.0.0", 8, 1).1);
    let lookups = vec![lookup("src_addr", table, "src_", &[("customer", ColumnType::Number)])];
    let filter = Some("src_customer and not src_uncounted".into());
    let external = Some("exporter == 192.0.2.1 and in_if == 1".into());
    let mut input = Input::new(Spec { lookups, filter, external, ..Spec::new(Decoder::Flow, "t") });
    // The addresses are the source at ingress and at egress, and the destination.
    for (case, router, out_if, [inside, outside, peer], expected) in [
        ("NAT", 1, 1, [0x0a00_0001, 0x0b00_0001, 7], [1, 1, 1]),
        ("a routed host", 1, 1, [0x0a00_0002, 0x0a00_0002, 7], [1, 1, 1]),
        ("an internal server, once it is known", 1, 3, [0x0a00_0001, 0x0a00_0001, 8], [1, 0, 0]),
        ("a core router", 2, 1, [0x0a00_0001, 0x0a00_0001, 7], [0, 0, 0]),
    ] {
        let records = words(&[2, 0, 0, 100, inside, peer, 2, out_if, 1, 100, outside, peer]);
        let upload = ipfix(0, 0, &[template.clone(), set(256, &records)]);
        assert_eq!([(); 3].map(|()| input.send_to(0, router, &upload).len()), expected, "{case}");
    }
}

#[test]
fn a_member_that_imitates_a_field_is_renamed_or_counted() {
    let lookups = vec![LookupSpec { key: vec!["source".into()], fills: false, ..as_lookup("10.0.0.0", 8, 1).0 }];
    let mut input = Input::new(Spec { lookups, ..Spec::new(Decoder::Json, "t") });
    for (key_count, renamed, limited) in [(511, json!(7), 0), (512, json!(null), 1)] {
        let members = String::from_iter((0..key_count).map(|key| format!(r#""k{key}":1,"#)));
        assert_eq!(input.send(format!(r#"{{{members}"src_as":7}}"#))[0]["src_as_2"], renamed);
        assert_eq!(input.counts().get(eventstream_decode::Counter::Limited), limited);
    }
}

#[test]
fn a_lookup_does_not_see_what_a_later_one_fills() {
    let by_as = lookup("src_as", LookupSource::Table(Arc::default()), "", &[("owner", ColumnType::Text)]);
    let lookups = vec![as_lookup("11.0.0.0", 8, 1).0, by_as, as_lookup("10.0.0.0", 8, 2).0];
    let mut input = Input::new(Spec { lookups, filter: Some("src_as == 2".into()), ..Spec::new(Decoder::Flow, "t") });
    input.send(ipfix(1, 0, &[set(2, &shorts(&[256, 1, 8, 4])), set(256, &words(&[0x0a00_0001]))]));
    assert_eq!(input.counts().lookups(), [[0, 1], [0, 0], [1, 0]]);
}

#[test]
fn reverse_traffic_is_not_credited_to_the_lookup_of_one_end() {
    let lookups = vec![as_lookup("10.0.0.0", 8, 7).0];
    let [by, sum] = ["src_as", "bytes"].map(|name| vec![name.to_owned()]);
    let summary = SummarySpec { by, sum, both_directions: true, ..SummarySpec::new("s", Duration::from_secs(1)) };
    let mut input = Input::new(Spec { lookups, summaries: vec![summary.clone()], ..Spec::new(Decoder::Flow, "t") });
    let inputs = FlowInputs { one_sided: input.plan.schema().one_sided_names(), ..FlowInputs::default() };
    let options = QueryOptions { both_directions: true, inputs, ..QueryOptions::default() };
    let mut query = PayloadQuery::with_options(None, Some(&summary), options, 1 << 20).unwrap();
    let template = set(2, &shorts(&[256, 3, 8, 4, 1, 4, 232, 4]));
    for (sequence, reverse_bytes) in [(0, 0), (1, 9)] {
        let flows =
            input.send(ipfix(1, sequence, &[template.clone(), set(256, &words(&[0x0a00_0001, 1, reverse_bytes]))]));
        query.process(b"t", flows[0].to_string().as_bytes(), 0);
        let warnings = input.plan.take_warnings();
        assert_eq!(warnings.concat().contains("no value for the reverse direction"), reverse_bytes > 0);
        assert_eq!(query.take_warnings(), warnings);
    }
    let expected = [json!({"src_as": null, "bytes": 9}), json!({"src_as": 7, "bytes": 2})];
    assert_fields(&input.flush(), &expected);
    let rows = Vec::from_iter(query.finish().unwrap().rows(Window::at(0, summary.every)));
    assert_fields(&Vec::from_iter(rows.iter().map(|row| serde_json::from_slice(&row.payload).unwrap())), &expected);
}

#[test]
fn a_field_is_one_sided_unless_both_ends_look_it_up() {
    let one_sided = |lookups: &[(&str, &str)]| {
        let named = |&(key, prefix): &(&str, &str)| {
            lookup(key, LookupSource::Table(Arc::default()), prefix, &[("as", ColumnType::Number)])
        };
        let lookups = lookups.iter().map(named).collect();
        Plan::new(Spec { lookups, ..Spec::new(Decoder::Flow, "t") }).unwrap().schema().one_sided_names().join(" ")
    };
    assert_eq!(one_sided(&[("src_addr", "src_")]), "src_as");
    assert_eq!(one_sided(&[("src_addr", "own_"), ("own_as", "up_")]), "own_as up_as");
    assert_eq!(one_sided(&[("src_addr", "src_"), ("dst_addr", "dst_")]), "");
    assert_eq!(one_sided(&[("source", "site_")]), "");
}

#[test]
fn a_6to4_address_has_the_row_of_its_ipv4_address() {
    let (mut table, shared) = (TableBuilder::new(Some(0)), Arc::new(SharedTable::default()));
    let row = table.row(&[TableValue::Unsigned(7)]).unwrap();
    table.insert(&[], Some(("10.0.0.1".parse().unwrap(), 32)), row, 1).unwrap();
    let mut table = table.finish().unwrap();
    table.add_alias("2002::".parse().unwrap(), 16);
    shared.publish(table);
    let lookups = vec![lookup("ip", LookupSource::Table(shared), "", &[("n", ColumnType::Number)])];
    let mut input = Input::new(Spec { lookups, ..Spec::new(Decoder::Json, "t") });
    let found = ["2002:a00:1::9", "2002:a00:2::", "2003:a00:1::"].map(|ip| input.send(json!({"ip": ip}).to_string()));
    assert_fields(&found.concat(), &[json!({"n": 7}), json!({"n": null}), json!({"n": null})]);
}

#[test]
fn lookups_neither_allocate_nor_free_when_the_table_changes() {
    let (lookup, shared) = as_lookup("10.0.0.0", 8, 1);
    let mut input = Input::new(Spec { lookups: vec![lookup], ..Spec::new(Decoder::Flow, "t") });
    input.send(v5(0, 1));
    publish(&shared, "11.0.0.0", 8, 2);
    let (datagram, mut buffer) = (v5(1, 1), [0; 2048]);
    on_data_path(|| {
        input.agents[0].start(sender(1), input.port, NOW_NS);
        input.agents[0].fill(&datagram, &mut buffer);
    });
    assert_eq!((data_path_allocations(), input.agents[0].counts().lookups()), (Some(0), &[[0, 1]][..]));
}

#[test]
fn interface_names_come_from_options_and_survive_a_restart() {
    let fields = [("name", ColumnType::Text), ("description", ColumnType::Text)];
    let lookups = ["in_if", "out_if"].map(|key| lookup(key, LookupSource::Exporter, &format!("{key}_"), &fields));
    let spec = Spec { lookups: lookups.into(), ..Spec::new(Decoder::Flow, "t") };
    let (mut input, flow) = (Input::new(spec.clone()), ipfix(1, 0, &[described(256, &[(10, 3), (14, 4)])]));
    assert_fields(&input.send(&flow), &[json!({"in_if": 3, "in_if_name": null})]);
    // Cisco's interface table: the system is the scope, and the names are padded.
    let template = set(1, &shorts(&[300, 4, 12, 1, 4, 10, 4, 82, 8, 83, 8, 0]));
    let record = [&words(&[0, 3])[..], b"Gi0/3\0\0\0uplink\0\0"].concat();
    input.send_to(1, 1, v9(6, &[template, set(300, &record)]));
    let template = set(3, &shorts(&[301, 2, 1, 10, 4, 82, 0xffff]));
    input.send(ipfix(2, 0, &[template, set(301, b"\0\0\0\x04\x04eth4")]));
    // A template with only one of the texts leaves the other one alone.
    let template = set(3, &shorts(&[302, 2, 1, 10, 4, 83, 4]));
    input.send(ipfix(2, 1, &[template, set(302, b"\0\0\0\x04core")]));
    let expected = [json!({
        "in_if_name": "Gi0/3", "in_if_description": "uplink", "out_if_name": "eth4", "out_if_description": "core",
    })];
    assert_fields(&input.send(&flow), &expected);
    assert_fields(&input.send_to(0, 2, &flow), &[json!({"in_if_name": null})]);
    let (saved, exporters) = (serde_json::to_string(&input.exporters.list()).unwrap(), Exporters::default());
    exporters.restore(&serde_json::from_str::<Vec<_>>(&saved).unwrap(), NOW_NS);
    assert_fields(&Input::with_exporters(spec, exporters).send(&flow), &expected);
}

#[test]
fn exporters_behind_one_address_keep_their_own_interface_names() {
    let lookups = vec![lookup("in_if", LookupSource::Exporter, "", &[("name", ColumnType::Text)])];
    let spec = Spec { lookups, ..Spec::new(Decoder::Flow, "t") };
    let (mut input, origins) = (Input::new(spec.clone()), [(1, 1, "wan"), (2, 1, "lan"), (2, 2, "dmz")]);
    for (port, domain, name) in origins {
        input.port = port;
        let record = [&words(&[3])[..], name.as_bytes()].concat();
        input.send(ipfix(domain, 0, &[set(3, &shorts(&[301, 2, 1, 10, 4, 82, 3])), set(301, &record)]));
    }
    let (saved, exporters) = (serde_json::to_string(&input.exporters.list()).unwrap(), Exporters::default());
    exporters.restore(&serde_json::from_str::<Vec<_>>(&saved).unwrap(), NOW_NS);
    for mut input in [input, Input::with_exporters(spec, exporters)] {
        for (port, domain, name) in origins.into_iter().chain([(1, 9, "wan"), (9, 2, "dmz")]) {
            input.port = port;
            assert_fields(&input.send(ipfix(domain, 1, &[described(256, &[(10, 3)])])), &[json!({"name": name})]);
        }
    }
}

#[test]
fn a_summary_groups_by_networks_and_by_24_fields() {
    let mut by: Vec<String> = (0..22).map(|index| format!("f{index}")).collect();
    by.extend(["ip/24/32", "ip/8"].map(String::from));
    let summary = SummarySpec { by, top: Some(3), ..SummarySpec::new("s", Duration::from_secs(10)) };
    let spec = |summary| Spec { keep: Keep::None, summaries: vec![summary], ..Spec::new(Decoder::Json, "t") };
    let mut input = Input::new(spec(summary.clone()));
    let records =
        [("10.1.2.3", "ü", 4), ("10.1.2.9", "ü", 1), ("10.1.2.3", "b", 3), ("2001:db8:1::1", "b", 2), ("x", "b", 1)];
    for (ip, text, count) in records {
        (0..count).for_each(|_| _ = input.send(json!({"f0": 1, "f15": true, "f21": text, "ip": ip}).to_string()));
    }
    let expected = [
        json!({"f0": 1, "f1": null, "f15": true, "f21": "ü", "ip/24/32": "10.1.2.0/24", "ip/8": "10.0.0.0/8", "count": 5}),
        json!({"f21": "b", "ip/24/32": "10.1.2.0/24", "count": 3}),
        json!({"ip/24/32": "2001:db8::/32", "count": 2}),
        json!({"other": true, "f21": null, "count": 1}),
    ];
    assert_fields(&input.flush(), &expected);
    let by = [summary.by.clone(), vec!["one_more".into()]].concat();
    assert_eq!(Plan::new(spec(SummarySpec { by, ..summary })).unwrap_err().key, "by");
}

/// Returns a lookup that sets the field `owner` of some interfaces to `customer`.
fn owners(mut table: TableBuilder, key: &str, prefix: &str, indices: std::ops::Range<u64>) -> LookupSpec {
    for index in indices {
        let row = table.row(&[TableValue::Text("customer"), TableValue::Unsigned(index)]).unwrap();
        table.insert(&[TableValue::Unsigned(index)], None, row, 1).unwrap();
    }
    let shared = Arc::new(SharedTable::default());
    shared.publish(table.finish().unwrap());
    lookup(key, LookupSource::Table(shared), prefix, &[("owner", ColumnType::Text)])
}

#[test]
fn a_text_takes_one_key_of_a_summary_wherever_it_comes_from() {
    let table = |table, indices| owners(table, "in_if", "", indices);
    let mut with_default = table(TableBuilder::new(None), 0..2);
    with_default.fields.iter_mut().flatten().for_each(|field| field.default = Some("customer".into()));
    let two_sources =
        vec![table(TableBuilder::new(None), 0..2), table(TableBuilder::new(None).without_interning(), 2..4)];
    for lookups in [vec![with_default], two_sources] {
        let summary =
            SummarySpec { by: vec!["owner".into()], max_keys: 1, ..SummarySpec::new("s", Duration::from_secs(10)) };
        let mut input = Input::new(Spec { lookups, summaries: vec![summary], ..Spec::new(Decoder::Flow, "t") });
        input.send(ipfix(0, 0, &[set(2, &shorts(&[256, 1, 10, 4])), set(256, &words(&[0, 1, 2, 3]))]));
        assert_fields(&input.flush(), &[json!({"owner": "customer", "count": 4})]);
    }
}

#[test]
fn a_text_takes_one_key_in_both_directions_if_only_one_end_has_two_sources() {
    let ends = [("in_if", "in_"), ("out_if", "out_"), ("out_if", "out_")];
    let lookups = ends.map(|(key, prefix)| owners(TableBuilder::new(None), key, prefix, 1..3)).into();
    let summary = SummarySpec {
        by: vec!["in_owner".into()],
        sum: vec!["bytes".into()],
        both_directions: true,
        max_keys: 1,
        ..SummarySpec::new("s", Duration::from_secs(10))
    };
    let mut input = Input::new(Spec { lookups, summaries: vec![summary], ..Spec::new(Decoder::Flow, "t") });
    // The two interfaces, and the bytes of the initiator and of the responder.
    let template = shorts(&[256, 4, 10, 4, 14, 4, 231, 4, 232, 4]);
    input.send(ipfix(0, 0, &[set(2, &template), set(256, &words(&[1, 2, 100, 20]))]));
    assert_fields(&input.flush(), &[json!({"in_owner": "customer", "bytes": 120})]);
}
