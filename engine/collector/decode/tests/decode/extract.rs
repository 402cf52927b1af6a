//! Extracting fields from messages.

use std::time::Duration;

use eventstream_core::memory::{data_path_allocations, on_data_path};
use eventstream_decode::ExtractFormat::{Cef, Json, Leef, StructuredData};
use eventstream_decode::*;
use eventstream_record::SummarySpec;
use serde_json::{Value, json};

use crate::{Input, NOW_NS, assert_fields, sender};

fn pairs(delimiter: Option<&str>, separator: &str) -> ExtractFormat {
    ExtractFormat::KeyValue { delimiter: delimiter.map(Into::into), separator: separator.into() }
}

fn plain_pairs() -> ExtractSpec {
    ExtractSpec::new(pairs(None, "="))
}

fn csv(columns: &str, delimiter: &str, rest: Option<&str>) -> ExtractFormat {
    let columns = columns.split(' ').map(Into::into).collect();
    ExtractFormat::Csv { columns, delimiter: delimiter.into(), rest: rest.map(Into::into) }
}

fn regex(pattern: &str) -> ExtractFormat {
    ExtractFormat::Regex(pattern.into())
}

fn spec(decoder: Decoder, rules: impl Into<Vec<ExtractSpec>>) -> Spec {
    Spec { extract: rules.into(), ..Spec::new(decoder, "t") }
}

fn text_spec(rule: ExtractSpec) -> Spec {
    spec(Decoder::Text, [ExtractSpec { from: Some("message".into()), ..rule }])
}

/// Returns the fields that a line gets besides `source` and `message`.
fn extracted(input: &mut Input, line: impl AsRef<[u8]>) -> Value {
    let mut event = input.send(line).remove(0);
    event.as_object_mut().unwrap().retain(|key, _| key != "source" && key != "message");
    event
}

/// Returns a payload as text, in which duplicate keys would show.
fn payload(spec: Spec, message: &[u8]) -> String {
    let (mut processor, mut buffer) = (Processor::new(&Plan::new(spec).unwrap(), &Exporters::default()), [0; 4096]);
    processor.start(sender(1), 0, NOW_NS);
    let bytes = processor.fill(message, &mut buffer).0;
    String::from_utf8(events(&buffer[..bytes]).next().unwrap().1.to_vec()).unwrap()
}

fn with_header(mut fields: Value, version: (&str, &str)) -> Value {
    let header = [version, ("device_vendor", "V"), ("device_product", "P"), ("device_version", "1"), ("event_id", "7")];
    header.into_iter().for_each(|(key, value)| fields[key] = value.into());
    fields
}

#[rustfmt::skip]
fn samples() -> Vec<(ExtractFormat, &'static str, Value)> {
    let cef = |fields| with_header(fields, ("cef_version", "0"));
    let leef = |version| with_header(json!({"src": "a b", "url": "/?q=1"}), ("leef_version", version));
    vec![
        (pairs(None, "="), r#"[1.5] IN=eth0 OUT= DF url="/a?b=\"y\" c=\\" dir="C:\new" n='x y' q=a=b, "k 1"=it's cut="a b=1"#,
         json!({"IN": "eth0", "OUT": "", "url": r#"/a?b="y" c=\"#, "dir": r"C:\new", "n": "x y", "q": "a=b", "k_1": "it's", "cut": "a b=1"})),
        (pairs(None, "="), "LEN=60 LEN_2=x LEN=40 message=m", json!({"LEN": "60", "LEN_2": "x", "LEN_3": "40", "message_2": "m"})),
        (pairs(None, "="), r#"dir="C:\" n=1 to="/a" by='O'Neil x' t='tis a[0]=o'b size(kb)=2 e="\" f=" g="1"h="2""#,
         json!({"dir": r"C:\", "n": "1", "to": "/a", "by": "O'Neil x", "t": "'tis", "a[0]": "o'b", "size(kb)": "2", "e": "\" f=", "g": "1", "h": "2"})),
        (Cef, "CEF: relayed CEF:0|V|P|1|7|n|3|a=1 ad.Size(KB)=2 x.org/?q=1",
         cef(json!({"event_name": "n", "event_severity": "3", "a": "1", "ad.Size(KB)": "2 x.org/?q=1"}))),
        (Leef, "LEEF:2.0|V|P|1|7|^|a=1^n(kb)=2^in/out:x=/^b?q=1", with_header(json!({"a": "1", "n(kb)": "2", "in/out:x": "/^b?q=1"}), ("leef_version", "2.0"))),
        (Leef, "LEEF:1.0|V|P|1|7|a=1\t\tin/out=2", with_header(json!({"a": "1", "in/out": "2"}), ("leef_version", "1.0"))),
        (Json, r#"GET /{id} {} { "a": 1}"#, json!({"a": 1})),
        (pairs(Some(","), "="), r#"a=x y,b="1,2",flag,c=,d=3"#, json!({"a": "x y", "b": "1,2", "c": "", "d": "3"})),
        (pairs(Some("; "), ":"), "[x] Source IP: ::1; t : 09:26 ", json!({"Source_IP": "::1", "t": "09:26"})),
        (Cef, r"x CEF: 0|V|P|1|7|a \| b = \\|High|msg=a b\=c\nd|e key=aGk= cs1=allow all cs1Label=Rule Name cs2Label=msg cs2= ",
         cef(json!({"event_name": r"a | b = \", "event_severity": "High", "msg": "a b=c\nd|e", "key": "aGk=", "cs1": "allow all",
                    "cs1Label": "Rule Name", "cs2Label": "msg", "cs2": "", "Rule_Name": "allow all", "msg_2": ""}))),
        (Cef, "CEF:0|V|P|1|7|n|3", cef(json!({"event_name": "n", "event_severity": "3"}))),
        (Leef, "LEEF:1.0|V|P|1|7|src=a b\turl=/?q=1\t", leef("1.0")),
        (Leef, "LEEF:1.0|V|P|1|7|src=a b#011url=/?q=1", leef("1.0")),
        (Leef, "LEEF:1.0|V|P|1|7|src=a b|url=/?q=1", leef("1.0")),
        (Leef, "LEEF:1.0|V|P|1|7|src=a b url=/?q=1", leef("1.0")),
        (Leef, "LEEF:2.0|V|P|1|7|^|src=a b^url=/?q=1", leef("2.0")),
        (Leef, "LEEF:2.0|V|P|1|7|x09|src=a b#011url=/?q=1", leef("2.0")),
        (Leef, "LEEF:2.0|V|P|1|7|#037|src=a b#037url=/?q=1", leef("2.0")),
        (Leef, "LEEF:2.0|V|P|1|7|xa6|src=a b¦url=/?q=1", leef("2.0")),
        (Leef, "LEEF:2.0|V|P|1|7|||src=a b|url=/?q=1", leef("2.0")),
        (Leef, "LEEF:2.0|V|P|1|7|src=a b\turl=/?q=1", leef("2.0")),
        (Json, r#"@cee: {"a": {"b": -1, "c\n": {"d": true}}, "e": [1, {"f": "]"}], "g": null, "h": "\u00e4", "i": 1.5, "j": 18446744073709551616} "#,
         json!({"a.b": -1, "a.c_.d": true, "e": r#"[1, {"f": "]"}]"#, "h": "ä", "i": 1.5, "j": "18446744073709551616"})),
        (StructuredData, r#"[a@1 k="\"\]\\ \n" k="2"][none][origin ip="::1"]"#, json!({"a@1.k": r#""]\ \n"#, "a@1.k_2": "2", "origin.ip": "::1"})),
        (StructuredData, r#"[a n=5 k="1" e=][b z=x]"#, json!({"a.n": "5", "a.k": "1", "a.e": "", "b.z": "x"})),
        (csv("a _ b c d", ",", None), r#"1,2,"x, ""y""",,"",extra"#, json!({"a": "1", "b": r#"x, "y""#})),
        (csv("a b", "\t", Some("rest")), "x,y\tz\t3", json!({"a": "x,y", "b": "z"})),
        (regex(r"for (invalid user )?(?<user>.+?) from (?<ip>\S+)(?: port (?<port>\d+))?\b"), "Failed for invalid user a ö from ::1 from x",
         json!({"user": "a ö", "ip": "::1"})),
        (regex("^(?:(?<a>x)y|(?<b>xz)|(?<c>x))"), "xz", json!({"b": "xz"})),
    ]
}

#[test]
fn each_format_yields_its_fields() {
    for (format, line, expected) in samples() {
        let mut input = Input::new(text_spec(ExtractSpec::new(format)));
        assert_eq!(extracted(&mut input, line), expected, "{line}");
        assert_eq!(input.send("0|a {\"b\" [c\r\n"), [json!({"source": "192.0.2.1", "message": "0|a {\"b\" [c"})]);
        assert_eq!(input.counts().get(Counter::Unmatched), 1, "{line}");
    }
}

#[test]
fn settings_extend_values_without_quotes() {
    for (delimiter, escapes, spaces, line, expected) in [
        (Some(","), true, false, r"a=CN=x\,DC=y, b=D\u\\, c=\=", json!({"a": "CN=x,DC=y", "b": r"D\u\", "c": "="})),
        (None, true, false, r"a=x\ y\  skipped b=1, c=\", json!({"a": "x y ", "b": "1", "c": r"\"})),
        (
            None,
            false,
            true,
            r#"a=x /?q=1 y,  b= "c d"="1 e=2" f[0]=z z "#,
            json!({"a": "x /?q=1 y", "b": "", "c_d": "1 e=2", "f[0]": "z z"}),
        ),
        (Some(" "), true, true, r"a=x y\=1\ z=2 b=3", json!({"a": "x y=1 z=2", "b": "3"})),
    ] {
        let mut input =
            Input::new(text_spec(ExtractSpec { escapes, spaces, ..ExtractSpec::new(pairs(delimiter, "=")) }));
        assert_eq!(extracted(&mut input, line), expected, "{line}");
        (1..line.len()).for_each(|end| _ = input.send(&line[..end]));
    }
}

#[test]
fn a_marker_that_a_relay_has_taken_for_the_tag_still_selects_the_format() {
    for (app, count) in [("CEF", 1), ("LEEF", 1), ("other", 0)] {
        let message = format!("<14>1 2026-03-14T09:26:53Z h {app} - - - 1|V|P|1|7|n|3|a=1");
        let found = payload(spec(Decoder::Syslog, [Cef, Leef].map(ExtractSpec::new)), message.as_bytes());
        let version = format!("{}_version", app.to_lowercase());
        assert_eq!(["device_vendor", &version].map(|name| found.matches(name).count()), [count; 2], "{found}");
    }
}

#[test]
fn corrupt_text_gives_valid_json_without_allocating() {
    for (format, line, _) in samples() {
        let plan = Plan::new(text_spec(ExtractSpec::new(format))).unwrap();
        let (mut processor, mut buffer) = (Processor::new(&plan, &Exporters::default()), [0; 4096]);
        for position in 1..line.len() {
            let replaced = [b'"', b'\\', b'=', b'|', 0xff].map(|byte| {
                let mut corrupt = line.as_bytes().to_vec();
                corrupt[position] = byte;
                corrupt
            });
            for corrupt in replaced.iter().map(Vec::as_slice).chain([&line.as_bytes()[..position]]) {
                processor.start(sender(1), 0, NOW_NS);
                let mut bytes = 0;
                on_data_path(&mut || bytes = processor.fill(corrupt, &mut buffer).0);
                serde_json::from_slice::<Value>(events(&buffer[..bytes]).next().unwrap().1).unwrap();
            }
        }
    }
    assert_eq!(data_path_allocations(), Some(0));
}

#[test]
fn a_value_that_does_not_fit_its_type_stays_text() {
    use ExtractType::*;
    let types = [("i", Integer), ("f", Float), ("a", Address), ("t", Time), ("b", Boolean)];
    let rule = ExtractSpec { types: types.map(|(key, kind)| (key.into(), kind)).into(), ..plain_pairs() };
    let mut input = Input::new(Spec { time_zone: TimeZone::parse("+01:00").unwrap(), ..text_spec(rule) });
    assert_eq!(
        extracted(
            &mut input,
            r#"i=" -3 " i=0x1F i= f=1e3 a=2001:DB8:0::1 b=No t=1773480413500 t="Mar 14 2026 10:26:53" x=1"#
        ),
        json!({"i": -3, "i_2": 31, "f": 1000, "a": "2001:db8::1", "b": false, "t": "2026-03-14T09:26:53.500Z",
               "t_2": "2026-03-14T09:26:53Z", "x": "1"})
    );
    assert_eq!(extracted(&mut input, r#"t="14/Mar/2026:11:26:53 +0200""#), json!({"t": "2026-03-14T09:26:53Z"}));
    assert_eq!(input.counts().get(Counter::Mistyped), 0);
    assert_eq!(
        extracted(&mut input, "i=1.5 i=18446744073709551616 i=-9007199254740993 f=NaN a=1.2.3 b=2 t=12"),
        json!({"i": "1.5", "i_2": "18446744073709551616", "i_3": "-9007199254740993", "f": "NaN", "a": "1.2.3", "b": "2", "t": "12"})
    );
    assert_eq!(input.counts().get(Counter::Mistyped), 7);
}

#[test]
fn rules_feed_later_rules_filters_summaries_and_topics() {
    let rules = [
        ExtractSpec { filter: Some("app == 'fw'".into()), ..ExtractSpec::new(csv("kind", ",", Some("rest"))) },
        ExtractSpec {
            filter: Some("kind == 'flow'".into()),
            from: Some("rest".into()),
            prefix: "fw_".into(),
            fields: vec!["ip".into(), "bytes".into()],
            types: vec![("bytes".into(), ExtractType::Integer)],
            ..plain_pairs()
        },
        ExtractSpec { rename: vec![("x.y".into(), "kind".into())], ..ExtractSpec::new(StructuredData) },
    ];
    let (by, sum) = (vec!["fw_ip".into()], vec!["fw_bytes".into()]);
    let summaries = vec![SummarySpec { by, sum, ..SummarySpec::new("s", Duration::from_secs(10)) }];
    let filter = Some("not fw_ip in 10.0.0.0/8".into());
    let mut input = Input::new(Spec { filter, summaries, topic: "t/{kind}".into(), ..spec(Decoder::Syslog, rules) });
    let messages =
        ["fw: flow,ip=::1 bytes=5 x=1", "fw: flow,ip=::1 bytes=6", "fw: flow,ip=10.0.0.1 bytes=7", "cron: flow,ip=::1"];
    let events =
        messages.iter().chain(&[r#"1 - h a - - [x y="z"]"#]).flat_map(|text| input.send(format!("<13>{text}")));
    let events: Vec<_> = events.collect();
    let first = json!({"fw_ip": "::1", "fw_bytes": 5, "fw_x": null, "rest": null});
    assert_fields(
        &events,
        &[first, json!({"fw_bytes": 6}), json!({"kind": null, "fw_ip": null}), json!({"x.y": null, "kind": "z"})],
    );
    assert_eq!(input.topics, ["t/flow", "t/flow", "t/_", "t/z"]);
    assert_fields(&input.flush()[..1], &[json!({"fw_ip": "::1", "fw_bytes": 11, "count": 2})]);
    assert_eq!([Counter::Unmatched, Counter::Filtered].map(|counter| input.counts().get(counter)), [1, 1]);
}

#[test]
fn extracted_numbers_need_no_type() {
    let (by, sum) = (vec!["port".into()], vec!["bytes".into()]);
    let summaries = vec![SummarySpec { by, sum, ..SummarySpec::new("s", Duration::from_secs(10)) }];
    let filter = Some("port < 100 and procid > 9".into());
    let mut input = Input::new(Spec { filter, summaries, ..spec(Decoder::Syslog, [plain_pairs()]) });
    let events =
        ["22 bytes=100", "22 bytes=007", "443 bytes=1"].map(|text| input.send(format!("<13>fw[10]: port={text}")));
    assert_fields(&events.concat(), &[json!({"port": "22", "bytes": "100"}), json!({"bytes": "007"})]);
    assert_fields(&input.flush()[..1], &[json!({"port": "22", "bytes": 107})]);
    assert_eq!(input.plan.take_warnings(), [""; 0]);
}

#[test]
fn an_extracted_address_is_looked_up_in_a_column_of_addresses() {
    let types = ["src", "dst"].map(|key| (key.into(), ExtractType::Address)).into();
    let rule = ExtractSpec { types, prefix: "fw_".into(), rename: vec![("dst".into(), "to".into())], ..plain_pairs() };
    let is_address = |name| text_spec(rule.clone()).key_type(name) == ColumnType::Address;
    assert_eq!(["fw_src", "to", "src", "fw_dst"].map(is_address), [true, true, false, false]);
}

#[test]
fn a_sender_cannot_replace_a_field() {
    let syslog = |rule| Spec { filter: Some("severity == 5".into()), ..spec(Decoder::Syslog, [rule]) };
    let start = r#"{"source":"192.0.2.1","facility":1,"severity":5,"app":"a","message":"#;
    let stored = payload(syslog(plain_pairs()), b"<13>a: severity=0 hostname=h raw=r \xe4=1 \xc3\xa4=2");
    assert_eq!(
        stored,
        format!(
            r#"{start}"severity=0 hostname=h raw=r ä=1 ä=2","severity_2":"0","hostname_2":"h","raw_2":"r","ä":"1","ä_2":"2"}}"#
        )
    );
    let stored = payload(syslog(ExtractSpec::new(Json)), br#"<13>a: {"sour\u0063e":1,"x\",\"app":2,"":3}"#);
    assert!(stored.ends_with(r#"}","source_2":1,"x_,_app":2,"_":3}"#), "{stored}");
}

#[test]
fn a_json_input_keeps_its_own_members() {
    let filter = Some("level == 'info' and level_2 == 'debug' and user == 'a' or not message".into());
    let json = Spec { filter, ..spec(Decoder::Json, [plain_pairs()]) };
    let stored = payload(json.clone(), br#" { "l\u0065vel": "info", "message": "level=debug\tuser=a source=b" } "#);
    let own = r#"{"l\u0065vel": "info","message": "level=debug\tuser=a source=b""#;
    assert_eq!(stored, format!(r#"{own},"level_2":"debug","user":"a","source_2":"b"}}"#));
    assert_eq!(["{ }", "[1]"].map(|text| payload(json.clone(), text.as_bytes())), ["{}", "[1]"]);
    let mut input = Input::new(Spec { filter: None, ..json });
    assert_eq!(input.send("a=1"), [json!({"message": "a=1", "a": "1"})]);
    assert_eq!(input.send("message=1"), [json!({"message": "message=1", "message_2": "1"})]);
    assert_fields(&input.send(json!({"a": "x".repeat(65_000)}).to_string()), &[json!({"truncated": true})]);
}

#[test]
fn limits_cost_fields_but_never_the_message() {
    let mut input = Input::new(text_spec(plain_pairs()));
    let fields = extracted(&mut input, "a=1 ".repeat(513));
    assert_eq!((fields.as_object().unwrap().len(), &fields["a_512"]), (512, &json!("1")));
    assert_eq!(extracted(&mut input, format!("{}=1 b=2", "k".repeat(129))), json!({"b": "2"}));
    let long = format!("a={} b=2", "x".repeat(40_000));
    assert_fields(&input.send(&long), &[json!({"message": long, "a": null, "b": "2", "truncated": true})]);
    assert_eq!([Counter::Limited, Counter::Shortened].map(|counter| input.counts().get(counter)), [2, 1]);

    // A backtracker without memory would not finish.
    let mut input = Input::new(text_spec(ExtractSpec::new(regex("(?<a>(x+x+)+)y"))));
    assert_eq!(extracted(&mut input, "x".repeat(30_000)), json!({}));
    assert_eq!([Counter::Limited, Counter::Unmatched].map(|counter| input.counts().get(counter)), [0, 1]);
}

#[test]
fn a_record_does_not_depend_on_the_names_in_earlier_ones() {
    let filter = Some("b != '0'".into());
    let (spec, mut random) = (Spec { filter, ..spec(Decoder::Json, [plain_pairs()]) }, fastrand::Rng::with_seed(1));
    let mut input = Input::new(spec.clone());
    for _ in 0..300 {
        let own = ["", r#""a":1,"#, r#""a_2":1,"b\"":2,"#][random.usize(..3)];
        let count = random.usize(..5);
        let pair = |value| format!("{}={value} ", ["a", "a_2", "b", "source"][random.usize(..4)]);
        let line = format!(r#"{{{own}"message":"{}"}}"#, String::from_iter((0..count).map(pair)));
        assert_eq!(input.send(&line), Input::new(spec.clone()).send(&line), "{line}");
    }
}
