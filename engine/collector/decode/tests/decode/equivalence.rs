//! A filter selects the same records on an input as in their events. Subscriptions and bridges use `PayloadFilter`, and
//! searches use `PayloadQuery`.

use eventstream_decode::*;
use eventstream_record::{PayloadFilter, PayloadQuery, Window};
use proptest::prelude::*;
use proptest::sample::{Index, select};

use crate::{NOW_NS, packets, sender};

const TEXTS: &str = "42 caf café é caf.$ caf..$ 10.0.0.1 10.0.0.0/8 2026-03-14T09:26:53Z 2026-03-14T10:26:53+01:00";
const ADDRESSES: &str = "192.0.2.1 192.0.2.0/24 9.0.0.0 10.0.0.0/8 ::ffff:10.0.0.1 2001:DB8:0::1 2001:db8::/32";
const TIMES: &str = "2026-03-14T09:26:53Z 2026-03-14T10:26:53+01:00 2026-03-14T09:26:53.000000001Z";

/// Fields, with the values to compare them with.
const FIELDS: &[(Decoder, &str, &str)] = &[
    (Decoder::Syslog, "severity", "err ERROR debug emerg 3 0x3 10"),
    (Decoder::Syslog, "facility", "authpriv user 10 2"),
    (Decoder::Syslog, "source", ADDRESSES),
    (Decoder::Syslog, "time", TIMES),
    (Decoder::Syslog, "hostname", TEXTS),
    (Decoder::Syslog, "procid", TEXTS),
    (Decoder::Syslog, "message", TEXTS),
    (Decoder::Syslog, "raw", ADDRESSES),
    (Decoder::Flow, "protocol", "tcp udp 6 17"),
    (Decoder::Flow, "dst_port", "80 443 443.0 1000"),
    (Decoder::Flow, "bytes", "1500 15000 20000 775168"),
    (Decoder::Flow, "packets", "1 3 30 512"),
    (Decoder::Flow, "src_addr", ADDRESSES),
    (Decoder::Flow, "src_mac", "00:00:5E:00:53:02 00-00-5e-00-53-02 00:00:5e:00:53:01"),
    (Decoder::Flow, "start", TIMES),
    (Decoder::Statsd, "name", TEXTS),
    (Decoder::Statsd, "tags.env", TEXTS),
    (Decoder::Statsd, "tags", "a,env:42 env:42,a ^a a , env"),
    (Decoder::Statsd, "value", "5 10 5.0"),
    (Decoder::Json, "severity", "err 3"),
    (Decoder::Json, "tags.env", TEXTS),
    (Decoder::Json, "message", TEXTS),
];

fn datagrams(decoder: Decoder) -> Vec<Vec<u8>> {
    let lines: &[u8] = match decoder {
        Decoder::Flow => return vec![packets::v5(0, 1), packets::sflow(), packets::rich_ipfix()],
        Decoder::Syslog | Decoder::Text => {
            b"<83>1 2026-03-14T09:26:53Z 10.0.0.1 a 42 - - caf\xe9\n<15>1 - caf a - - - 2026-03-14T09:26:53Z\n\
              <8>1 2026-03-14T09:26:53.000000001Z 42 a 042 - - caf\xc3\xa9\n192.0.2.1"
        }
        Decoder::Statsd => {
            b"caf\xe9:5|c|#env:42,a\n42:10|g|#env:caf\xe9,q:\"\nb:5|c|#env:caf,env:42\nc:1|c|#,\nd:1|c|#env,a,a,\n\
              e:1|c|#environment:42,env:10.0.0.1"
        }
        Decoder::Json => {
            b"{\"severity\":3,\"tags\":\"env:42\"}\n{\"severity\":\"err\",\"tags\":{\"env\":42}}\n{}\ncaf\xe9"
        }
    };
    lines.split(|&byte| byte == b'\n').map(<[u8]>::to_vec).collect()
}

/// Returns the payloads that an input publishes, or `None` if it refuses the filter.
fn published(decoder: Decoder, filter: Option<&str>) -> Option<Vec<String>> {
    let spec = Spec { filter: filter.map(Into::into), max_series: 16, max_values: 16, ..Spec::new(decoder, "t") };
    let plan = Plan::new(Spec { raw: decoder == Decoder::Syslog, ..spec }).ok()?;
    let (mut processor, mut payloads) = (Processor::new(&plan, &Exporters::default()), Vec::new());
    for datagram in datagrams(decoder) {
        processor.start(sender(1), 0, NOW_NS);
        while let (_, Step::Full) = processor.fill(&datagram, &mut []) {
            payloads.extend(processor.take_pending().map(|(_, payload)| payload.to_vec()));
        }
    }
    for (aggregation, mut partial) in plan.aggregations().iter().zip(processor.into_partials()) {
        let mut merger = aggregation.merger();
        assert!(merger.absorb(&mut partial));
        let reports = merger.finish(Window::at(NOW_NS, aggregation.every), true);
        payloads.extend(reports.flat_map(|report| report.rows).map(|row| row.payload));
    }
    Some(payloads.into_iter().map(|payload| String::from_utf8(payload).unwrap()).collect())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 2000, max_global_rejects: 20_000, ..ProptestConfig::default() })]

    #[test]
    fn a_filter_selects_the_same_records_everywhere(
        (decoder, field, values) in select(FIELDS),
        form in select(&[
            "", "== X", "!= X", "< X", ">= X", "in X", "in X..Y", "in {X, Y}", "not in {X, Y}",
            "contains X", "matches X",
        ][..]),
        picks in [(any::<Index>(), select(&["'", "'", ""][..])), (any::<Index>(), select(&["'", ""][..]))],
    ) {
        let values = Vec::from_iter(values.split(' '));
        let [x, y] = picks.map(|(index, quote)| format!("{quote}{}{quote}", index.get(&values)));
        let text = format!("{field} {}", form.replace('X', &x).replace('Y', &y));
        let Some(selected) = published(decoder, Some(&text)) else { return Err(TestCaseError::reject("invalid")) };
        let mut filter = PayloadFilter::new(&text).expect(&text);
        let mut query = PayloadQuery::new(Some(&text), None, 0).unwrap();
        let all = published(decoder, None).unwrap();
        prop_assert_eq!(all.len(), datagrams(decoder).len());
        for payload in all {
            let found = [filter.matches(payload.as_bytes()), query.process(b"t", payload.as_bytes(), NOW_NS)];
            prop_assert_eq!(found, [selected.contains(&payload); 2], "{} on {}", text, payload);
        }
        // Only some values of these fields are numbers.
        let has_mixed_types = decoder == Decoder::Json || field == "tags.env" && picks.iter().any(|it| it.1.is_empty());
        prop_assert!(has_mixed_types || !filter.has_warnings(), "{}", text);
    }
}

#[test]
fn a_json_input_warns_unless_source_is_compared_with_an_address() {
    for (text, is_address) in
        [("source == '192.0.2.1'", true), ("source == 'stderr'", false), ("a and source contains '1'", false)]
    {
        let plan = Plan::new(Spec { filter: Some(text.into()), ..Spec::new(Decoder::Json, "t") }).unwrap();
        assert_eq!(plan.take_warnings().is_empty(), is_address, "{text}");
        assert_eq!(published(Decoder::Json, Some(text)).unwrap().is_empty(), !is_address, "{text}");
    }
}

#[test]
fn an_input_warns_of_conditions_that_cannot_match_or_that_differ_later() {
    for (decoder, keep, text, count) in [
        (Decoder::Flow, Keep::All, "discarded == 1", 1),
        (Decoder::Flow, Keep::All, "discarded == true and sampling_rate > 1", 0),
        (Decoder::Flow, Keep::OneIn(2), "sampling_rate > 1", 1),
        (Decoder::Statsd, Keep::All, "not value > 1", 1),
        (Decoder::Statsd, Keep::None, "value > 1", 0),
    ] {
        let plan = Plan::new(Spec { filter: Some(text.into()), keep, ..Spec::new(decoder, "t") }).unwrap();
        assert_eq!(plan.take_warnings().len(), count, "{text}");
    }
}

#[test]
fn quotes_stay_optional_if_elements_have_the_names_of_other_fields() {
    let flow = br#"{"source":"192.0.2.1","format":"ipfix","domain":1,"dst_port":443,"exporter":"r1","app":7}"#;
    assert!(PayloadFilter::new("dst_port == '443' and app == '7'").unwrap().matches(flow));
}
