//! Corrupt input, and allocations.

use std::time::Duration;

use eventstream_core::memory::{data_path_allocations, on_data_path};
use eventstream_decode::*;
use eventstream_record::SummarySpec;

use crate::packets::*;
use crate::{Input, NOW_NS, sender};

fn samples() -> Vec<(Spec, Vec<u8>)> {
    let syslog = r#"<165>1 2026-03-14T10:26:53.5+01:00 h a 7 ID [x@1 k="\]"] ä"#;
    let samples: [(_, _, Vec<u8>); 11] = [
        // With this field in the topic, the flows travel as a set.
        (Decoder::Flow, "exporter", v5(0, 2)),
        (Decoder::Flow, "src_addr", v9(1, &[set(0, &shorts(&[256, 2, 8, 4, 22, 4])), set(256, &words(&[1, 2, 3, 4]))])),
        (Decoder::Flow, "src_addr", rich_ipfix()),
        (Decoder::Flow, "src_addr", sflow()),
        (Decoder::Syslog, "app", syslog.into()),
        (Decoder::Syslog, "app", "<189>12: r1: *Mar 14 2026 09:26:53.1 UTC: a[1]: %SYS-5-X: y".into()),
        (Decoder::Syslog, "app", "<30>Mar  4 09:26:53 h daemon.info a[1]: m".into()),
        (Decoder::Syslog, "app", "Sat, 14/3/2026 9:26:53 PM.5 CST [h:e:info]: m".into()),
        (Decoder::Syslog, "app", r#"date=2026-03-14 time=09:26:53 fw="h" tz=GMT+1 eventtime=1773480413"#.into()),
        (Decoder::Statsd, "name", "a:1:2.5|ms|@0.5|#k:v\nb:+1|g\nc:x|s".into()),
        (Decoder::Json, "a.b", r#"{"a":{"b":"\u00e4\n"},"c":[1.5e3,true,null]}"#.into()),
    ];
    let with_spec = |(decoder, field, payload): (_, &str, _)| {
        let (by, distinct) = (vec![field.into()], vec![field.into()]);
        let summaries =
            vec![SummarySpec { by, distinct, max_keys: 1, ..SummarySpec::new("t", Duration::from_secs(1)) }];
        let filter =
            Some(if decoder == Decoder::Flow { "source".into() } else { format!("not {field} matches 'z+q'") });
        (Spec { filter, summaries, max_values: 50, ..Spec::new(decoder, &format!("t/{{{field}}}")) }, payload)
    };
    samples.map(with_spec).into()
}

#[test]
fn truncation_and_corruption_at_every_byte_keep_the_ledger_balanced() {
    for (spec, payload) in samples() {
        let (decoder, mut input) = (spec.decoder, Input::new(spec));
        let complete = input.send(&payload);
        for position in 0..payload.len() {
            let events = input.send(&payload[..position]);
            match decoder {
                Decoder::Syslog | Decoder::Json => assert_eq!(events.len(), position.min(1)),
                _ => assert!(complete.starts_with(&events)),
            }
        }
        for position in 0..payload.len() {
            for byte in [0, 1, 4, b' ', b'"', b':', b'\\', 0x7f, 0x80, 0xff] {
                let mut corrupt = payload.clone();
                corrupt[position] = byte;
                input.send(corrupt);
            }
        }
        input.flush();
    }
}

#[test]
fn the_steady_state_does_not_allocate() {
    for (spec, payload) in samples() {
        let plan = Plan::new(spec).unwrap();
        let (mut processor, mut buffer) = (Processor::new(&plan, &Exporters::default()).with_sets(true), [0; 2048]);
        let mut partials: Vec<_> = plan.aggregations().iter().map(Aggregation::partial).collect();
        let mut run = || {
            for _ in 0..100 {
                processor.start(sender(1), 0, NOW_NS);
                while let (_, Step::Full) = processor.fill(&payload, &mut buffer) {}
            }
            assert!(partials.iter_mut().all(|partial| processor.swap(partial)));
        };
        if plan.spec().decoder == Decoder::Flow {
            // The first datagram adds the exporter and its templates.
            run();
        }
        on_data_path(&mut run);
        assert_eq!(data_path_allocations(), Some(0), "{:?}", plan.spec());
        assert!(processor.take_counts().get(Counter::Decoded) >= 100);
    }
}
