//! The statsd and JSON decoders, and topics.

use std::time::Duration;

use eventstream_decode::*;
use serde_json::json;

use crate::{Input, NOW_NS, Window, assert_fields};

#[test]
fn a_value_stays_within_one_topic_level() {
    let mut input = Input::new(Spec { port: 7, ..Spec::new(Decoder::Json, "{a.b}/{source}/{port}") });
    for value in [json!("$esc/+#\0ä"), json!(null), json!("ä".repeat(500))] {
        let payload = json!({"a": {"b": value}, "source": "forged"});
        assert_eq!(input.send(payload.to_string()), [payload]);
    }
    assert_eq!(input.topics, ["_esc____ä", "_", &"ä".repeat(63)].map(|level| format!("{level}/192.0.2.1/7")));
}

#[test]
fn a_placeholder_takes_its_first_field_that_has_a_value() {
    let mut input = Input::new(Spec::new(Decoder::Json, "{a|b|source}"));
    for payload in [r#"{"a":0,"b":1}"#, r#"{"a":"","b":1}"#, "{}"] {
        input.send(payload);
    }
    assert_eq!(input.topics, ["0", "1", "192.0.2.1"]);
    assert!(Plan::new(Spec::new(Decoder::Syslog, "{hostname|sorce}")).is_err());
}

#[test]
fn statsd_aggregates_across_agents_and_flushes() {
    let mut input =
        Input::new(Spec { max_series: 4, max_values: 100, ..Spec::new(Decoder::Statsd, "{name}/{tags.env}") });
    input.send("c:1|c|@0.1|#z,env:p|c:id|T1\ng:5|g\ng:-2|g\ns:a|s\nt:1|ms:2|ms|@0.5\nfifth:1|c\nbad\n_sc|x|0");
    input.send_to(1, 1, "c:2|c|#env:p,z\ns:a|s\ns:b:c|s\nt:3:4|h\n");
    let timer = json!({"type": "timer", "count": 5, "sum": 10, "min": 1, "max": 4, "p50": 2, "p90": 4});
    assert_fields(
        &input.flush(),
        &[json!({"tags": "env:p,z", "value": 12}), json!({"value": 3}), json!({"value": 2}), timer],
    );
    assert_eq!(input.topics[..2], ["c/p", "g/_"]);
    let reasons = [Dropped::SeriesLimit, Dropped::Malformed, Dropped::Unsupported];
    assert_eq!(reasons.map(|reason| input.counts().dropped(reason)), [1; 3]);
    input.send_to(2, 1, "g:+0.5|g");
    assert_fields(&input.flush(), &[json!({"name": "g", "value": 3.5})]);
}

#[test]
fn the_order_of_tags_splits_no_series_in_any_style() {
    for style in ["g,T:V|g", "g#T:V|g", "g[T].h:V|g", "g:V|g|#T"] {
        let mut input = Input::new(Spec { max_series: 1, ..Spec::new(Decoder::Statsd, "t") });
        for (tags, value) in [("b=2,c=3,a=1", "+9"), ("a=1,b=2,c=3", "5"), ("c=3,b=2,a=1", "+1"), ("b=2,c=3,a=1", "+1")]
        {
            input.send(style.replace('T', tags).replace('V', value));
        }
        let name = style.split(':').next().unwrap().replace('T', "a=1,b=2,c=3");
        assert_fields(&input.flush(), &[json!({"name": name, "value": 7})]);
    }
}

#[test]
fn the_later_rows_of_a_cut_flush_have_the_statistics_of_all_parts() {
    let repeat_idle = vec![MetricType::Set];
    let spec = Spec { has_all_statistics: true, repeat_idle, max_values: 100, ..Spec::new(Decoder::Statsd, "m") };
    let (mut saved, mut set_sizes) = ("[]".to_owned(), Vec::new());
    let mut run = |lines: &str, later_ns: &str| {
        let mut input = Input::new(spec.clone());
        input.mergers[0].inherit(serde_json::from_str(&saved.replace(r#""due_ns":"#, later_ns)).unwrap());
        input.send(lines);
        let rows = input.flush();
        set_sizes.append(&mut input.set_sizes);
        saved = serde_json::to_string(&input.mergers.remove(0).into_gauges()).unwrap();
        rows
    };
    let (same_flush, other_flush) = (r#""due_ns":"#, r#""due_ns":-"#);
    assert!(run("c:100|c\nt:900:800:800|ms\nu:a|s\nu:b|s", same_flush).iter().all(|row| row["whole"].is_null()));
    assert_fields(&run("", same_flush), &[json!({"name": "u", "value": 0, "whole": {"value": 2}})]);
    let rows = run("c:1|c\nt:1|ms\nu:b|s\nu:c|s", same_flush);
    let wholes = Vec::from_iter(rows.iter().map(|row| row["whole"].clone()));
    assert_fields(&rows, &[json!({"value": 1}), json!({"count": 1, "max": 1}), json!({"value": 2})]);
    let timer = json!({"count": 4, "sum": 2501, "min": 1, "max": 900, "median": 800});
    assert_fields(&wholes, &[json!({"value": 101}), timer, json!({"value": 3})]);
    assert!(run("c:1|c", other_flush).iter().all(|row| row["whole"].is_null()));
    assert_eq!(set_sizes, [2.0, 3.0]);
}

#[test]
fn a_cut_flush_can_be_joined_with_default_statistics() {
    let (flush, mut saved) = (Window::at(NOW_NS, Duration::from_secs(10)), Vec::new());
    let cut_ns = flush.start_ns + 2_000_000_000;
    let (first, rest) = (Window { end_ns: cut_ns, ..flush }, Window { start_ns: cut_ns, ..flush });
    let rows = [("c:100|c", "a", first), ("c:1|c", "a", rest), ("c:2|c", "b", rest)].map(|(line, topic, window)| {
        let mut input = Input::new(Spec::new(Decoder::Statsd, topic));
        input.mergers[0].inherit(std::mem::take(&mut saved));
        input.send(line);
        let rows = input.flush_window(Window { is_partial: true, ..window });
        saved = input.mergers.remove(0).into_gauges();
        rows
    });
    let expected = [
        json!({"value": 100, "interval": 10}),
        json!({"value": 1, "interval": 10, "whole": {"value": 101}}),
        json!({"value": 2, "whole": null}),
    ];
    assert_fields(&rows.concat(), &expected);
}

#[test]
fn statsd_sums_stop_at_the_largest_float() {
    let mut input = Input::of(Decoder::Statsd);
    input.send("c:1e308:1e308|c\ng:+1e308:+1e308|g\nt:1e308:1e308|ms");
    let largest = json!({"value": f64::MAX});
    assert_fields(&input.flush(), &[largest.clone(), largest, json!({"sum": f64::MAX})]);
    input.send(format!("g:-{:e}|g", f64::MAX));
    assert_fields(&input.flush(), &[json!({"value": 0})]);
    input.send("c:1e308:-1e308|c|@0.1");
    assert_fields(&input.flush(), &[json!({"value": 0})]);
}

#[test]
fn quantiles_are_within_one_percent_beyond_the_log() {
    let mut input = Input::new(Spec { max_values: 2000, ..Spec::new(Decoder::Statsd, "metrics") });
    let values: Vec<f64> = (0..20_000).map(|index| 1.0005_f64.powi(index) / 100.0).collect();
    for value in &values {
        input.send(format!("t:{value}|ms"));
    }
    let row = &input.flush()[0];
    for (key, rank) in [("p50", 10_000), ("p90", 18_000), ("p99", 19_800)] {
        assert!((row[key].as_f64().unwrap() / values[rank - 1] - 1.0).abs() < 0.01, "{row}");
    }
}

#[test]
fn the_dialect_decides_on_weights_and_signed_gauges() {
    let plain = json!({"count": 102, "sum": 2120, "mean": 2120.0 / 3.0, "p75": 1000, "p99_9": 1110, "p50": null});
    let weighted = json!({"count": 102, "sum": 3110, "mean": 3110.0 / 102.0, "p75": 10, "p99_9": 1110});
    for (is_dogstatsd, gauge, timer) in [(false, -4, plain), (true, -2, weighted)] {
        let percentiles = ["75", "99.9"].map(|text| Percentile::parse(text).unwrap()).into();
        let mut input = Input::new(Spec { is_dogstatsd, percentiles, ..Spec::new(Decoder::Statsd, "t") });
        input.send("g:-2|g\ng:-2|g\nt:10|ms|@0.01");
        input.send_to(1, 1, "t:1000:1110|h");
        assert_fields(&input.flush(), &[json!({"value": gauge}), timer]);
    }
    let mut input = Input::new(Spec { is_dogstatsd: true, max_values: 2, ..Spec::new(Decoder::Statsd, "t") });
    input.send("t:9:9|ms\nt:0:0|ms|@0.1");
    assert_fields(&input.flush(), &[json!({"p90": 0, "p99": 9})]);
}

#[test]
fn an_invalid_statsd_line_changes_no_series() {
    let mut input = Input::of(Decoder::Statsd);
    input.send("a::b:5|c\na:5:x|c\na:5::6|c\na:5:1.2.3|c\na:5|c:6|x\na:5|c:6\na:5:-1|ms\na:5|g:6|g|@0\na::b:c|s");
    input.send("\u{feff}a:1|c\r\n\0a:2|c\0");
    assert_fields(&input.flush(), &[json!({"name": "a", "value": 3})]);
    assert_eq!(input.counts().dropped(Dropped::Malformed), 9);
}

#[test]
fn a_nul_ends_a_statsd_line() {
    let mut input = Input::of(Decoder::Statsd);
    input.send("a:1|c|#k:v\tw\0b:2|c\0\0\0b:3|c|T1\0b:4|c");
    assert_fields(&input.flush(), &[json!({"tags": "k:v\tw", "value": 1}), json!({"name": "b", "value": 9})]);
}

#[test]
fn json_loses_its_marks_and_terminators_and_is_kept_as_text_if_invalid() {
    let mut input = Input::new(Spec::new(Decoder::Json, "{message|a}"));
    for text in ["\u{feff}{\"a\":1}", "{\"a\":1}\r\n\0", "\x1e{\"a\":1}\n"] {
        assert_eq!(input.send(text), [json!({"a": 1})]);
    }
    assert!(input.send("\0").is_empty());
    assert_eq!(input.send(b"{\"a\":\"\xe9\xc3\xa4\"}\0"), [json!({"a": "éä"})]);
    assert_eq!(input.send(b"{\"a\":\xe9}\0"), [json!({"message": r#"{"a":é}"#})]);
    assert_eq!(input.topics[2..], ["1", "éä", r#"{"a":é}"#]);
    assert_fields(&input.send([1; 60_000]), &[json!({"truncated": true})]);
    assert_eq!(input.counts().get(Counter::Shortened), 1);
    let deep = "[".repeat(65) + &"]".repeat(65);
    assert_eq!(input.send(&deep), [json!({"message": deep})]);
    assert!(Input::new(Spec { keeps_invalid: false, ..Spec::new(Decoder::Json, "t") }).send("NaN").is_empty());
}

#[test]
fn the_start_of_json_that_exceeds_an_event_is_kept_under_its_topic() {
    let mut input = Input::new(Spec::new(Decoder::Json, "{app}"));
    let payload = json!({"app": "shop", "text": "x".repeat(65_000)}).to_string();
    let [record] = &input.send(&payload)[..] else { panic!("expected one record") };
    let start = record["message"].as_str().unwrap();
    assert!(payload.starts_with(start) && start.len() > 60_000 && record["truncated"] == true);
    assert_eq!(input.topics, ["shop"]);
}

#[test]
fn messages_are_converted_from_their_encoding_before_they_are_parsed() {
    // The second byte of 表 is a backslash in Shift_JIS.
    for (decoder, label, sent, message) in [
        (Decoder::Syslog, "gbk", &b"<12>Jan  5 10:00:00 fw1 admin: \xd7\xb4\xcc\xac"[..], "状态"),
        (Decoder::Json, "shift_jis", b"{\"message\":\"\x95\x5c\"}", "表"),
        (Decoder::Text, "windows-1251", b"\xe4\xe0", "да"),
        (Decoder::Text, "utf-8", b"a\xff", "a\u{fffd}"),
    ] {
        let filter = Some(format!("message == '{message}'"));
        let mut input =
            Input::new(Spec { encoding: Encoding::for_label(label.as_bytes()), filter, ..Spec::new(decoder, "t") });
        assert_fields(&input.send(sent), &[json!({"message": message})]);
    }
    let mut input =
        Input::new(Spec { encoding: Encoding::for_label(b"windows-1252"), ..Spec::new(Decoder::Text, "t") });
    assert_fields(&input.send([0x80; 30_000]), &[json!({"truncated": true})]);
}

#[test]
fn an_invalid_object_passes_a_filter_that_needs_its_fields() {
    let cut = format!(r#"{{"level":"error","trace":"{}"#, "x".repeat(64_970));
    let texts = [r#"{"level":"error","a":NaN}"#, &cut, "plain text", r#"{"level":"info"}"#];
    for (filter, stored, counted) in [
        ("level == 'error'", [1, 1, 0, 0], 0),
        ("level != 'info'", [1, 1, 1, 0], 3),
        ("source == 10.0.0.1 and level == 'error'", [0; 4], 0),
        ("not message contains 'trace'", [1, 0, 1, 1], 3),
    ] {
        let summaries = vec![eventstream_record::SummarySpec::new("s", std::time::Duration::from_secs(1))];
        let mut input = Input::new(Spec { filter: Some(filter.into()), summaries, ..Spec::new(Decoder::Json, "t") });
        assert_eq!(texts.map(|text| input.send(text).len()), stored, "{filter}");
        assert_eq!(input.flush().iter().filter_map(|row| row["count"].as_u64()).sum::<u64>(), counted, "{filter}");
    }
}
