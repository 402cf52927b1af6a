//! No sequence of datagrams makes a decoder panic, unbalance the ledger, or produce invalid JSON or a second topic level.
//!
//! The first byte selects the decoder and an extraction rule. Datagrams are separated by the byte 0xfe.
#![no_main]

use std::time::Duration;

use eventstream_decode::{
    Decoder, Exporters, ExtractFormat, ExtractSpec, ExtractType, FlowLimits, Plan, Processor, Spec, Step, events,
};
use eventstream_record::{SummarySpec, Window};
use libfuzzer_sys::fuzz_target;

const NOW_NS: i64 = 1_773_480_413_000_000_000;
const DECODERS: [(Decoder, &str); 4] =
    [(Decoder::Flow, "src_addr"), (Decoder::Syslog, "app"), (Decoder::Statsd, "name"), (Decoder::Json, "a.b")];

fn rule(selector: u8) -> Option<ExtractSpec> {
    let format = match selector {
        1 => ExtractFormat::KeyValue { delimiter: None, separator: "=".into() },
        2 => ExtractFormat::KeyValue { delimiter: Some(", ".into()), separator: ":".into() },
        3 => ExtractFormat::Cef,
        4 => ExtractFormat::Leef,
        5 => ExtractFormat::Json,
        6 => ExtractFormat::StructuredData,
        7 => ExtractFormat::Csv { columns: vec!["a".into(), "b".into()], delimiter: ",".into(), rest: None },
        8 => ExtractFormat::Regex(r"(?<a>\w+|.)*?\b(?<b>.)".into()),
        _ => return None,
    };
    let types = vec![("a".into(), ExtractType::Integer), ("b".into(), ExtractType::Time)];
    Some(ExtractSpec { types, ..ExtractSpec::new(format) })
}

fn check(topic: &[u8], payload: &[u8]) {
    assert!(!str::from_utf8(topic).unwrap().contains(['/', '+', '#', '\0']));
    serde_json::from_str::<&serde_json::value::RawValue>(str::from_utf8(payload).unwrap()).unwrap();
}

fuzz_target!(|bytes: &[u8]| {
    let Some((&selector, bytes)) = bytes.split_first() else { return };
    let (decoder, field) = DECODERS[usize::from(selector) % DECODERS.len()];
    let (topic, every) = (format!("{{{field}}}"), Duration::from_secs(1));
    let summaries = vec![SummarySpec { by: vec![field.into()], max_keys: 2, ..SummarySpec::new(&topic, every) }];
    let spec = Spec { summaries, max_series: 4, max_values: 4, event_bytes_max: 1024, ..Spec::new(decoder, &topic) };
    let extract = rule(selector / 4 % 16).filter(|_| matches!(decoder, Decoder::Syslog | Decoder::Json));
    let plan = Plan::new(Spec { extract: extract.into_iter().collect(), ..spec }).unwrap();
    let limits = FlowLimits { max_exporters: 2, max_templates: 4, max_held_bytes: 4096, max_flows: 16 };
    let mut processor = Processor::new(&plan, &Exporters::new(limits, |step| step()));
    let mut buffer = [0; 256];
    for datagram in bytes.split(|&byte| byte == 0xfe) {
        processor.start([1; 16], 0, NOW_NS);
        loop {
            let (bytes, step) = processor.fill(datagram, &mut buffer);
            events(&buffer[..bytes]).chain(processor.take_pending()).for_each(|(topic, payload)| check(topic, payload));
            if step != Step::Full {
                break;
            }
        }
    }
    assert!(processor.take_counts().is_balanced());
    for (aggregation, mut partial) in plan.aggregations().iter().zip(processor.into_partials()) {
        let mut merger = aggregation.merger();
        assert!(merger.absorb(&mut partial));
        let rows = merger.finish(Window::at(NOW_NS, every), true).flat_map(|report| report.rows);
        rows.for_each(|row| check(row.topic.as_bytes(), &row.payload));
    }
});
