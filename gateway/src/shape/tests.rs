mod random;

use serde_json::{Value as Json, json};

use super::*;
use crate::config::Config;
use crate::item::tests::{item, item_with, origin};
use crate::item::{Item, Unshaped};
use crate::template::{Names, Naming, Route, Template};

const RECORD: &str = r#"{"source":"192.0.2.1","time":"2026-03-14T23:26:53.500000Z","facility":4,"severity":3,"hostname":"db-1","app":"Sshd","procid":"7","message":"a \"b\"\nc"}"#;
const KAFKA: &str = "kafka: {brokers: 'a:1'}";

fn shaper(options: &str, target: &str) -> Shaper {
    Shaper::new(&bridge(options, target)).unwrap()
}

fn bridge(options: &str, target: &str) -> config::Bridge {
    let zone = if options.contains("time_zone") { "" } else { "time_zone: UTC, " };
    let text = format!(
        "engine: {{address: 'a:1'}}\nbridges:\n- {{name: a, filter: a, {zone}target: {{{target}}}, {options}}}"
    );
    // The target only selects what is derived, so its feature need not be compiled in.
    let text = if cfg!(feature = "kafka") { text } else { text.replace(KAFKA, "nats: {url: a}") };
    Config::parse(&text).unwrap().bridges.remove(0)
}

/// Shapes an event that arrived at 2023-11-14T22:13:20.123456789Z.
fn apply(shaper: &mut Shaper, payload: impl AsRef<[u8]>) -> (Item<'static>, String) {
    let chunk = Unshaped::new(origin("0123"), &[item(0, "logs/192.0.2.9", payload.as_ref()).event]);
    let slice = Box::leak(Box::new(chunk.slice()));
    let results = shaper.apply(chunk.events());
    chunk.complete(results);
    let item = slice.items().next().unwrap();
    (item, String::from_utf8_lossy(item.event.payload).into_owned())
}

#[test]
fn the_first_values_fit_the_limit_whichever_shaper_starts_first() {
    let bridge = bridge("max_field_values: 20", "file: {path: '/logs/{a}'}");
    let first = Shaper::new(&bridge).unwrap();
    let start = |job: u64| {
        let mut shaper = first.fork(&bridge).unwrap();
        std::thread::spawn(move || {
            shaper.start_job(job);
            let items = (0..10).map(|value| apply(&mut shaper, json!({"a": 10 * job + value}).to_string()).0);
            let other_count = items.filter(|item| item.shaped.is_over_value_limit).count();
            shaper.finish_job();
            other_count
        })
    };
    assert_eq!([3, 2, 1, 0].map(start).map(|thread| thread.join().unwrap()), [10, 10, 0, 0]);
}

#[test]
fn an_event_that_loses_all_of_its_content_is_marked() {
    for (shape, payload, is_emptied) in [
        ("keep: [], rename: {message: log}", r#"{"msg":"a"}"#, true),
        ("keep: [], rename: {message: log}", "plain text", false),
        ("keep: [message], add: {site: a, at: '{received}'}", r#"{"msg":"a"}"#, true),
        ("keep: [], add: {log: '{message|payload}'}", r#"{"msg":"a"}"#, false),
        ("keep: [], add: {topic: '{topic}'}", r#"{"msg":"a"}"#, false),
        ("keep: [http]", r#"{"http.user":1}"#, false),
        ("keep: [a]", "{ }", false),
        ("drop: [a]", r#"{"a":1}"#, true),
        ("text: '{message}'", r#"{"msg":"a"}"#, true),
        ("text: 'app: {message}'", r#"{"msg":"a"}"#, true),
        ("keep: [message], add: {site: a}", r#"{"log.level":"a"}"#, true),
        ("keep: [http], add: {site: a}", r#"{"http.user":1}"#, false),
        ("keep: [message], add: {at: '{time:rfc3339}'}", r#"{"time":1773530813,"msg":"a"}"#, true),
    ] {
        let mut shaper = shaper(&format!("shape: {{{shape}}}"), KAFKA);
        assert_eq!(apply(&mut shaper, payload).0.shaped.is_emptied, is_emptied, "{shape}: {payload}");
    }
    for keys in ["line: '{message}'", "format: csv, columns: [message, app]"] {
        let mut shaper = shaper("lanes: 1", &format!("file: {{path: /a, {keys}}}"));
        let payloads = [r#"{"msg":"a"}"#, r#"{"message":""}"#, "text"];
        assert_eq!(payloads.map(|it| apply(&mut shaper, it).0.shaped.is_emptied), [true, false, false], "{keys}");
    }
}

#[test]
fn placeholders_convert_their_values() {
    for (template, expected) in [
        ("{app} {app:lower} {payload.app:upper} {missing}.", "Sshd sshd SSHD ."),
        ("{facility:name}.{severity:name:upper} {severity}", "auth.ERR 3"),
        (r#"{missing|hostname|source} {missing|"a:b|c"} {9|2} {{{1}}}"#, "db-1 a:b|c 192.0.2.9 {logs}"),
        ("{time:%Y.%m.%d %H:%M %z} {time:%S%.3f}", "2026.03.15 00:26 +0100 53.500"),
        ("{time:rfc3339} {time:unix} {time:unix_ms}", "2026-03-15T00:26:53.500000+01:00 1773530813 1773530813500"),
        (r#"{app:%F} {app|"never":%F} {missing|received}"#, "2023-11-14 never 2023-11-14T22:13:20.123456Z"),
        ("{syslog.severity} {syslog.host} {syslog.program}", "3 db-1 Sshd"),
    ] {
        let mut shaper = shaper(&format!("time_zone: Europe/Berlin, shape: {{text: '{template}'}}"), KAFKA);
        assert_eq!(apply(&mut shaper, RECORD).1, expected);
    }
}

#[test]
fn the_records_own_time_has_many_forms_and_a_fallback() {
    let mut shaper = shaper("time_zone: '+01:00', shape: {time: a|b}", "http: {url: 'http://a'}");
    let texts = [r#""2026-03-14T23:26:53.5Z""#, r#""2026-03-15 00:26:53.5""#, r#""1773530813500""#];
    for time in texts.into_iter().chain(["1773530813.5", "1.7735308135E9", "1.7735308135e+12", "17735308135e-1"]) {
        let shaped = apply(&mut shaper, format!(r#"{{"a":"soon","b":{time}}}"#)).0.shaped;
        assert_eq!(shaped.time_ns, Some(1_773_530_813_500_000_000), "{time}");
    }
    assert_eq!(apply(&mut shaper, r#"{"a":""}"#).0.shaped.time_ns, None);
    assert!(shaper.invalid_time_log.allows(), "only an unreadable time is logged");
    shaper.invalid_time_log = Throttle::default();
    for payload in [
        r#"{"a":1e99}"#,
        r#"{"a":"1.0000000000x"}"#,
        "text",
        r#"{"a":"1969-12-31T00:00:00Z"}"#,
        r#"{"a":99999999999}"#,
        r#"{"a":"1.ü"}"#,
    ] {
        assert_eq!(apply(&mut shaper, payload).0.shaped.time_ns, None, "{payload}");
    }
    assert!(!shaper.invalid_time_log.allows());
}

#[test]
fn fields_are_kept_renamed_dropped_and_added() {
    let nested = "{\"n\": 1.50,\n\"a.b\":\"\",\"http\":{\"code\":5,\"x\":[1,\n2]}}";
    for (shape, payload, expected) in [
        (
            "keep: [message, app, absent], rename: {source: source.ip, app: process.name, procid: process.pid}, \
             add: {log.level: '{severity:name}', n: '{severity}', id: 007, on: true, x: 1.5, no.ne: '{absent}'}",
            RECORD,
            r#"{"message":"a \"b\"\nc","source":{"ip":"192.0.2.1"},"process":{"name":"Sshd","pid":"7"},"log":{"level":"err"},"n":3,"id":"007","on":true,"x":1.5}"#,
        ),
        ("keep: [], rename: {app: a.b}, nested: false", RECORD, r#"{"a.b":"Sshd"}"#),
        ("rename: {a: b, b: a}, add: {c: '{c}!'}", r#"{"a":1,"b":2,"c":3,"d":4}"#, r#"{"b":1,"a":2,"c":"3!","d":4}"#),
        ("drop: [http.code, a.b], add: {http.n: '{n}'}", nested, r#"{"http":{"n":1.50,"x":[1, 2]},"n": 1.50}"#),
        ("rename: {a.b: c}, drop: [http, n.x]", nested, r#"{"c":"","n": 1.50}"#),
        ("keep: [http], drop: [http.x]", nested, r#"{"http":{"code":5}}"#),
        ("keep: [http], rename: {http.x: x}, add: {http.n: 1}", nested, r#"{"x":[1, 2],"http":{"n":1,"code":5}}"#),
        ("keep: [http.code, http]", nested, r#"{"http":{"code":5,"x":[1, 2]}}"#),
        ("keep: [], rename: {a: b}, drop: [a.b.c]", r#"{"a":{"b":{"c":1,"d":2}}}"#, r#"{"b":{"b":{"d":2}}}"#),
        ("rename: {a: b, c: d.e}, add: {f: '{g}'}", r#"{"b":1,"d":{"e":2},"f":3}"#, r#"{"b":1,"d":{"e":2},"f":3}"#),
        ("keep: [b, d], rename: {a: b, c: d, e: f}", r#"{"b":1,"c":2,"d":3,"f":4}"#, r#"{"b":1,"d":2}"#),
        ("rename: {a: b, b: c}", r#"{"b":1}"#, r#"{"c":1}"#),
        ("rename: {msg: message}", "plain", r#"{"message":"plain"}"#),
        ("rename: {s: s.ip}", r#"{"s":1,"s.port":2}"#, r#"{"s":{"ip":1},"s.port":2}"#),
        ("drop: [a.b]", r#"{"\u0061" : { "b":"\\", "c:\"":["},"] }}"#, r#"{"\u0061" : {"c:\"":["},"]}}"#),
        ("text: '{message}, {raw}'", "plain\n", "plain, plain"),
        ("text: '{a}, {raw}, {raw|a}, {payload.raw}.'", "{\"a\":1}\n", r#"1, {"a":1}, 1, ."#),
        ("text: '{raw}'", r#"{"raw":"a"}"#, "a"),
        ("text: '{raw}.'", RECORD, "."),
        (r#"text: '{raw|"-"}'"#, r#"{"a":1}"#, r#"{"a":1}"#),
        (r#"text: '{raw|"-"}'"#, RECORD, "-"),
        ("keep: [raw]", r#"{"a":1}"#, r#"{"raw":"{\"a\":1}"}"#),
        ("rename: {raw: b}", r#"{"a":1}"#, r#"{"b":"{\"a\":1}","a":1}"#),
        ("add: {site: x}", "plain \"text\"\n", r#"{"site":"x","message":"plain \"text\""}"#),
        ("rename: {message: line}", "[1]", r#"{"line":"[1]"}"#),
    ] {
        assert_eq!(apply(&mut shaper(&format!("shape: {{{shape}}}"), KAFKA), payload).1, expected);
    }
}

#[test]
fn dotted_and_nested_keys_are_shaped_alike() {
    fn leaves(path: &str, value: &Json) -> Vec<String> {
        let Json::Object(members) = value else { return vec![format!("{}={value}", &path[1..])] };
        members.iter().flat_map(|(name, value)| leaves(&format!("{path}.{name}"), value)).collect()
    }
    let spellings =
        [r#""a":{"b":{"c":1,"d":2}}"#, r#""a.b":{"c":1,"d":2}"#, r#""a":{"b.c":1,"b.d":2}"#, r#""a.b.c":1,"a.b.d":2"#];
    for (shape, expected) in [
        ("drop: [a]", "ab=3"),
        ("drop: [a.b.c]", "a.b.d=2 ab=3"),
        ("keep: [a], drop: [a.b.d]", "a.b.c=1"),
        ("keep: [a.b], add: {a.b.c: 4}", "a.b.c=4 a.b.d=2"),
        ("keep: [a.b.c], rename: {none: a}", "a.b.c=1"),
        ("rename: {a.b: x.y}, drop: [a.b.d]", "ab=3 x.y.c=1"),
        ("rename: {ab: a.b}", "a.b=3"),
        ("rename: {ab: a.b.c, none: a.b.d}", "a.b.c=3 a.b.d=2"),
    ] {
        for (nested, members) in [true, false].into_iter().flat_map(|nested| spellings.map(|it| (nested, it))) {
            let mut shaper = shaper(&format!("shape: {{{shape}, nested: {nested}}}"), KAFKA);
            let text = apply(&mut shaper, format!(r#"{{{members},"ab":3}}"#)).1;
            let mut found = leaves("", &serde_json::from_str(&text).unwrap());
            found.sort();
            assert_eq!(
                (&*found.join(" "), text.matches(char::is_numeric).count()),
                (expected, found.len()),
                "{shape}: {text}"
            );
        }
    }
}

#[test]
fn line_protocol_passes_a_shape_for_statsd_rows() {
    let mut shaper = shaper("shape: {drop: [tags]}", "influxdb: {url: 'http://a', database: d}");
    assert_eq!(apply(&mut shaper, "cpu,h=a v=1").1, "cpu,h=a v=1");
    assert_eq!(apply(&mut shaper, r#"{"name":"a","tags":"b"}"#).1, r#"{"name":"a"}"#);
}

#[test]
fn a_time_that_the_target_ignores_gets_a_warning() {
    for (keys, count) in [("", 1), (", name: n", 0)] {
        let bridge = format!("name: a, filter: a, shape: {{time: t}}, target: {{graphite: {{address: 'a:1'{keys}}}}}");
        let config = Config::parse(&format!("{{engine: {{address: 'a:1'}}, bridges: [{{{bridge}}}]}}")).unwrap();
        let warnings = config.warnings();
        assert_eq!(warnings.iter().filter(|text| text.contains("`time` has no effect")).count(), count);
    }
}

#[test]
fn a_document_without_an_envelope_has_one_timestamp() {
    let (own, arrival) = ("2026-03-14T23:26:53.500000+00:00", "2023-11-14T22:13:20.123456+00:00");
    for (shape, payload, time) in [
        ("time: time, keep: []", RECORD, own),
        ("keep: []", RECORD, arrival),
        ("rename: {time: '@timestamp'}, keep: []", RECORD, own),
        ("rename: {time: '@timestamp'}", "{}", arrival),
        ("time: time", r#"{"@timestamp":"forged"}"#, arrival),
    ] {
        let target = "http: {url: 'http://a', format: elasticsearch}";
        let document = apply(&mut shaper(&format!("shape: {{envelope: false, {shape}}}"), target), payload).1;
        assert_eq!(document, json!({"@timestamp": time}).to_string(), "{shape}");
    }
}

#[test]
fn the_message_for_victorialogs_has_no_removed_field() {
    for (shape, payload) in [("keep: []", r#"{"a":"secret"}"#), ("drop: [message]", r#"{"message":"secret"}"#)] {
        let target = "http: {url: 'http://a', format: victorialogs}";
        let document = apply(&mut shaper(&format!("shape: {{envelope: false, {shape}}}"), target), payload).1;
        assert!(document.ends_with(r#""_msg":"logs/192.0.2.9"}"#) && !document.contains("secret"), "{document}");
    }
}

#[test]
fn victorialogs_gets_the_arrival_time_unless_another_is_chosen() {
    let (arrival, own) = ("2023-11-14T22:13:20.123456+00:00", "2026-03-14T23:26:53.500000+00:00");
    for (shape, time, has_field) in [
        ("", arrival, true),
        ("time: received", arrival, true),
        ("keep: [message]", arrival, false),
        ("rename: {time: sent}", arrival, false),
        ("time: time", own, false),
    ] {
        let target = "http: {url: 'http://a', format: victorialogs}";
        let document = apply(&mut shaper(&format!("shape: {{envelope: false, {shape}}}"), target), RECORD).1;
        let document: Json = serde_json::from_str(&document).unwrap();
        assert_eq!(document["time"], time, "{shape}");
        assert_eq!(document["device_time"].as_str(), has_field.then_some("2026-03-14T23:26:53.500000Z"), "{shape}");
    }
}

#[test]
fn a_required_field_replaces_no_dotted_key() {
    let mut shaper = shaper("shape: {envelope: false}", "http: {url: 'http://a', format: victorialogs}");
    assert!(apply(&mut shaper, r#"{"time.taken":7}"#).1.contains(r#","time.taken":7"#));
}

#[test]
fn senders_get_valid_names_and_only_a_limited_number() {
    let index = "{payload.app|name}-{http.status}.{1}-{time:%Y}";
    let target = format!("http: {{url: 'http://a', format: elasticsearch, index: '{index}'}}");
    let (mut shaper, mut names) = (shaper("max_field_values: 3", &target), Names::new(Naming::Elasticsearch));
    for (payload, expected) in [
        (r#"{"app":"Web/a b\u0000*","http":{"status":500}}"#, "web_a_b__-500.logs-2023"),
        (r#"{"app":".kibana","name":"a"}"#, "topic.kibana-_.logs-2023"),
        ("{\"app\":\"\",\"name\":\".kibana\"}\0", "topic.kibana-_.logs-2023"),
        ("not JSON", "topic_-_.logs-2023"),
        (r#"{"app":"fourth"}"#, "other-other.logs-2023"),
        (r#"{"app":".kibana","time":0}"#, "topic.kibana-_.logs-1970"),
    ] {
        let item = apply(&mut shaper, payload).0;
        let route = item.route();
        let name = names.of(&Template::built_in(index), route);
        assert_eq!((name, item.shaped.is_over_value_limit), (expected, expected.starts_with("other")));
    }
}

#[test]
fn every_kind_of_name_is_refused_only_to_its_flooding_sender_and_only_for_a_day() {
    let index = |name| format!("http: {{url: 'http://a', format: elasticsearch, index: '{name}'}}");
    let influx = |keys| format!("influxdb: {{url: 'http://a', database: d, {keys}}}");
    // `N` is a number, and `S` tells the senders apart.
    for (target, topic, payload, is_always_limited) in [
        (index("{app}"), "a", r#"{"source":"::S","app":"SN"}"#, true),
        ("file: {path: '/a/{syslog.host}'}".into(), "a/::S", "<13>Mar 14 09:26:53 SN b: c", true),
        (index("{topic}"), "S/N", "", false),
        (index("{app:%Y}"), "a/::S", r#"{"app":"21N-01-01T00:00:00Z"}"#, false),
        ("graphite: {address: 'a:1'}".into(), "a", r#"{"name":"S.b","tags":"id:N"}"#, false),
        (influx("measurement: m, tags: [id]"), "S", r#"{"id":N}"#, false),
        (influx(""), "a", "S,id=N v=1", false),
    ] {
        for limits_all in [false, true] {
            let mut shaper = shaper(&format!("max_field_values: 10, limit_all_names: {limits_all}"), &target);
            let mut is_other = |sender: &str, number: u32, hour: u64| {
                let [topic, payload] =
                    [topic, payload].map(|it| it.replace('S', sender).replace('N', &number.to_string()));
                let item =
                    item_with(0, &topic, payload.as_bytes(), |it| it.event.received_time_ns += hour * names::HOUR_NS);
                shaper.apply([item.event].into_iter()).iter().any(|shaped| shaped.is_over_value_limit)
            };
            let refused_count = (10..40).filter(|number| is_other("f", *number, 0)).count();
            assert_eq!(refused_count, if limits_all || is_always_limited { 20 } else { 0 }, "{target}");
            assert_eq!([is_other("e", 50, 0), is_other("f", 10, 20), is_other("f", 51, 26)], [false; 3], "{target}");
        }
    }
}

#[test]
fn csv_files_have_no_formulas_unless_the_bridge_opts_out() {
    for (keys, expected) in [("", "'=1+2,-5,\"a;'@b\"\n"), ("escape_formulas: false", "=1+2,-5,a;@b\n")] {
        let mut shaper = shaper("", &format!("file: {{path: /a, format: csv, columns: [a, b, c], {keys}}}"));
        assert_eq!(apply(&mut shaper, r#"{"a":"=1+2","b":-5,"c":"a;@b"}"#).1, expected);
    }
}

#[test]
fn a_value_stays_within_its_level_of_the_path() {
    let mut shaper = shaper("", "file: {path: '/logs/{received:%Y/%m}/{a}/{a}{a}{a}'}");
    for (value, level) in [("..", "_."), (".", "_"), ("", "_"), ("../x\0\n\u{85}ü/", "_._x___ü_")] {
        let route = apply(&mut shaper, json!({"a": value}).to_string()).0.route().key;
        assert_eq!(route, format!("/logs/2023/11/{level}/{}", level.repeat(3)));
    }
    let route = apply(&mut shaper, json!({"a": "ü".repeat(999)}).to_string()).0.route().key;
    assert_eq!(route, format!("/logs/2023/11/{}/{}", "ü".repeat(64), "ü".repeat(127)));
}

#[test]
fn a_value_does_not_block_the_path_of_another_rule() {
    let paths = ["/l/s.log", "/l//s.log_", "/l/{a}/old/x", "/l/h/same"];
    let rules = paths.map(|path| format!("{{where: 'c == 1', path: '{path}'}}")).join(", ");
    let mut shaper = shaper("", &format!("file: {{rules: [{rules}], path: '/l/{{a}}/{{b}}'}}"));
    for (a, b, path) in [("s.log", "x", "/l/s.log__/x"), ("h", "old", "/l/h/old_"), ("h", "same", "/l/h/same")] {
        assert_eq!(apply(&mut shaper, json!({"a": a, "b": b}).to_string()).0.route().key, path);
    }
}

#[test]
fn each_format_gives_one_line() {
    let message = "<35>Dec  4 09:26:53 db-1 postfix/smtpd[7]:a\t\"b\"\nc\n";
    let mut with_raw: Json = serde_json::from_str(RECORD).unwrap();
    with_raw["raw"] = message.into();
    let with_raw = &*with_raw.to_string();
    for (format, payload, expected) in [
        ("format: traditional", message, "Dec  4 09:26:53 db-1 postfix/smtpd[7]: a#011\"b\"#012c"),
        ("escape_tabs: false", with_raw, "Dec  4 09:26:53 db-1 postfix/smtpd[7]: a\t\"b\"#012c"),
        ("format: traditional", RECORD, "Mar 15 00:26:53 db-1 Sshd[7]: a \"b\"#012c"),
        ("format: traditional", "<14>su: x", "Nov 14 23:13:20 192.0.2.9 su: x"),
        ("format: rfc3339", "<14>Dec  4 09:26:53 h su: x", "2023-12-04T09:26:53+01:00 h su: x"),
        ("format: rfc3339", "<14>1 2026-03-14T09:26:53.5Z h su 7 - - x", "2026-03-14T09:26:53.5Z h su[7] x"),
        ("format: rfc5424", "<14>Dec  4 09:26:53 h su[7]: x", "<14>1 2023-12-04T09:26:53+01:00 h su 7 - - x"),
        ("format: rfc3339", "<14>1 2026-03-14T09:26:53Z h su - - [a b", "2026-03-14T09:26:53Z h su [a b"),
        ("format: rfc5424", RECORD, "<35>1 2026-03-14T23:26:53.500000Z db-1 Sshd 7 - - a \"b\"#012c"),
        ("format: rfc3339", "<14>Jul  4 09:26:53. h su: x", "2023-07-04T09:26:53+02:00 h su: x"),
        ("format: rfc3339", "<14>Oct 29 02:30:00 h su: x", "2023-10-29T02:30:00+01:00 h su: x"),
        ("format: rfc3339", "<14>Oct 27 2024 02:30:00 h su: x", "2024-10-27T02:30:00+02:00 h su: x"),
        (
            "format: rfc5424",
            "<14>Dec  4 09:26:60.1234567 h ü: x",
            "<14>1 2023-12-04T09:26:59.123456+01:00 h __ - - - x",
        ),
        (
            "format: rfc5424",
            "<14>1 2026-03-14T09:26:53Z h a - - [b c] x",
            "<14>1 2026-03-14T09:26:53Z h a - - - [b c] x",
        ),
        ("format: rfc5424", "<14>1 2026-03-14T09:26:53Z h a - - - x", "<14>1 2026-03-14T09:26:53Z h a - - - x"),
        ("format: rfc5424", with_raw, "<35>1 2023-12-04T09:26:53+01:00 db-1 postfix/smtpd 7 - - a#011\"b\"#012c"),
        ("format: traditional", &RECORD.replace('}', r#","raw":"<14>su: x"}"#), "Nov 14 23:13:20 192.0.2.1 su: x"),
        ("line: '{protocol:name} {proto:name}'", r#"{"protocol":17,"proto":253}"#, "udp 253"),
        ("format: csv, columns: [none]", RECORD, "\"\""),
        ("format: raw", with_raw, "<35>Dec  4 09:26:53 db-1 postfix/smtpd[7]:a#011\"b\"#012c"),
        ("format: raw", "{\"raw\":\"a\"}\0", r#"{"raw":"a"}"#),
        ("format: json", "{\"a\":\n1}", r#"{"a": 1}"#),
        ("format: csv, columns: [app, none, message]", RECORD, "Sshd,,\"a \"\"b\"\"#012c\""),
        (r#"line: "{app}\t{message}\n""#, RECORD, "Sshd\ta \"b\"#012c"),
    ] {
        let mut shaper = shaper("time_zone: Europe/Berlin", &format!("file: {{path: /a, {format}}}"));
        assert_eq!(apply(&mut shaper, payload).1, format!("{expected}\n"), "{format}");
    }
}

#[test]
fn no_prefix_of_a_message_breaks_its_line() {
    for format in ["traditional", "rfc3339", "rfc5424"] {
        let mut shaper = shaper("", &format!("file: {{path: '/a/{{syslog.program}}', format: {format}}}"));
        for message in [
            &b"<191>1 2026-03-14T09:26:53.5+01:00 h\n a 1 m [a b=\"\\]\"] \xff\n"[..],
            b"<1>2026 Mar  4 2026 09:26:53.1: h a\n[1]: x",
        ] {
            for end in 0..=message.len() {
                let line = apply(&mut shaper, &message[..end]).1;
                assert_eq!(line.find('\n'), Some(line.len() - 1), "{line}");
            }
        }
    }
}

#[test]
fn the_first_matching_rule_applies() {
    let rules = r#"[{where: 'syslog.severity == debug or tags.env == "test"', discard: true},
        {where: 'syslog.severity == debug', discard: true}, {where: 'severity <= err and source in 192.0.2.0/24', path: /errors},
        {where: 'syslog.program in {"su", "Sshd"} and syslog.source in 192.0.2.8/29', path: '/{syslog.program}'}]"#;
    let mut shaper = shaper("", &format!("file: {{rules: {}}}", rules.replace('\n', " ")));
    for (payload, path) in [
        (RECORD, Some("/errors")),
        ("<14>su: a", Some("/su")),
        ("<15>su: a", None),
        ("<14>cron: a", None),
        (r#"{"tags":"env:test","severity":1,"source":"192.0.2.1"}"#, None),
    ] {
        let item = apply(&mut shaper, payload).0;
        assert_eq!(
            (item.file_lines().last().map(|line| line.path), item.shaped.is_discarded),
            (path, path.is_none()),
            "{payload}"
        );
    }
}

#[test]
fn a_name_has_the_same_value_in_where_in_a_rule_and_in_a_template() {
    let line = "<22>Mar 14 09:26:53 mx1 postfix/smtpd[8]: hi";
    for (payload, name, value) in [
        (line, "syslog.host", "mx1"),
        (line, "syslog.tag", "postfix/smtpd[8]:"),
        (line, "message", line),
        (line, "topic", "logs/192.0.2.9"),
        (line, "2", "192.0.2.9"),
        (line, "received", "2023-11-14T22:13:20.123456Z"),
        (RECORD, "syslog.tag", "Sshd[7]:"),
        (RECORD, "payload.app", "Sshd"),
        (r#"{"tags":"a:b,env:prod"}"#, "tags.env", "prod"),
    ] {
        for (operator, holds) in [("==", true), ("!=", false)] {
            let condition = format!("where: '`{name}` {operator} \"{value}\"'");
            let target = format!("{{file: {{rules: [{{{condition}, path: /a, line: '{{{name}}}'}}]}}}}");
            let text =
                format!("engine: {{address: a}}\nbridges: [{{name: a, filter: a, {condition}, target: {target}}}]");
            let mut bridge = Config::parse(&text).unwrap().bridges.remove(0);
            bridge.is_in_engine_file = true;
            let is_selected =
                Selector::new(&bridge).unwrap().selects(item(0, "logs/192.0.2.9", payload.as_bytes()).event);
            let written = apply(&mut Shaper::new(&bridge).unwrap(), payload).1;
            assert_eq!((is_selected, written.trim_end()), (holds, if holds { value } else { "" }), "{condition}");
        }
    }
}

#[test]
fn a_condition_compares_scaled_counters() {
    let mut selector = Selector::of("bytes > 100 and app != 'cron'", &bridge("", "file: {path: /a}")).unwrap();
    for (rate, expected) in [(1, false), (100, true)] {
        let flow = json!({"format": "ipfix", "bytes": 5, "sampling_rate": rate}).to_string();
        assert_eq!(selector.selects(item(0, "flows", flow.as_bytes()).event), expected, "{flow}");
    }
}

#[test]
fn a_label_keeps_any_text() {
    let (mut shaper, app) =
        (shaper("", "http: {url: 'http://a', format: loki, labels: {a: '{app}'}}"), "a/\tü".repeat(99));
    let key = apply(&mut shaper, json!({"app": app}).to_string()).0.route().key;
    assert_eq!(Template::built_in("{app}").of(Route { key, topic: None }), app);
}

#[test]
fn a_file_has_the_offset_that_the_decoder_has_applied() {
    let mut shaper = shaper("time_zone: Europe/Berlin", "file: {path: /a, format: rfc3339}");
    for (sent, written) in [("15 08:26", "2023-03-15T08:26:53+09:00"), ("14 19:56", "2023-03-14T19:56:53-03:30")] {
        let record = RECORD.replace('}', &format!(r#","raw":"<35>Mar {sent}:53 h su: x"}}"#));
        assert_eq!(apply(&mut shaper, record).1, format!("{written} h su: x\n"));
    }
}

#[test]
fn a_line_of_a_stack_trace_is_written_with_its_inherited_header() {
    let record = json!({
        "source": "192.0.2.1", "time": "2023-03-14T09:26:53Z", "facility": 1, "severity": 5, "hostname": "web1",
        "app": "shop", "message": "Caused by: x", "raw": "Caused by: x", "continued": true,
    });
    for (format, line) in [("traditional", "Mar 14 09:26:53 web1 shop: Caused by: x\n"), ("raw", "Caused by: x\n")] {
        let mut shaper = shaper("time_zone: UTC", &format!("file: {{path: /a, format: {format}}}"));
        assert_eq!(apply(&mut shaper, record.to_string()).1, line);
    }
}
