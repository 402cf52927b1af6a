//! Aggregates over stored payloads, and the warnings about them.

use std::time::Duration;

use eventstream_decode::*;
use eventstream_record::{PayloadQuery, SummarySpec, Window, parse_time};
use serde_json::{Value, json};

use crate::{Input, NOW_NS};

fn summary(by: &str, sum: &str, max: &str) -> SummarySpec {
    let [by, sum, max] = [by, sum, max].map(|names| names.split_whitespace().map(String::from).collect());
    SummarySpec { by, sum, max, ..SummarySpec::new("t", Duration::from_secs(1)) }
}

/// Returns the rows and the warnings. Each payload has a topic of its own.
fn search(filter: Option<&str>, summary: &SummarySpec, payloads: &[impl AsRef<[u8]>]) -> (Vec<Value>, String) {
    let mut query = PayloadQuery::new(filter, Some(summary), 256 << 10).unwrap();
    for (index, payload) in payloads.iter().enumerate() {
        query.process(index.to_string().as_bytes(), payload.as_ref(), NOW_NS);
    }
    let ranking = query.finish();
    let rows = ranking
        .iter()
        .flat_map(|it| it.rows(Window::at(NOW_NS, summary.every)))
        .map(|row| serde_json::from_slice(&row.payload).unwrap());
    let omissions = String::from_iter(query.omissions().map(|(_, message)| message));
    (rows.collect(), omissions + &query.take_warnings().concat())
}

#[test]
fn a_wrong_type_causes_one_warning_on_an_input_and_in_a_search() {
    let payloads =
        [r#"{"s":"x","d":"502","n":3,"b":true,"ip":"10.0.0.1","t":"2026-03-14T09:00:00Z"}"#, r#"{"n":4,"t":1}"#];
    for (filter, sum, max, expected) in [
        ("s >= 500", "", "", "`s` is text"),
        ("s != 502", "", "", "`s` is text"),
        ("n == '3'", "", "", "`n` is a number"),
        ("n contains '3'", "", "", "`n` is a number"),
        ("b == 'true'", "", "", "`b` is a boolean"),
        ("ip in {'10.0.0.0/8'}", "", "", "`ip` is compared as text"),
        ("d >= 500", "d", "d", ""),
        ("n", "s", "", "`s` is not a number"),
        ("n", "", "s", "`s` is neither"),
        ("n", "", "t", "`t` has both"),
        ("s in {1, '1'} or n == 1 or n == 9 or ip == '10.0.0.2' or n == 4 and t < 2", "n", "n", ""),
    ] {
        let summaries = vec![summary("", sum, max)];
        let warnings = search(Some(filter), &summaries[0], &payloads).1;
        assert!(warnings.contains(expected) && warnings.is_empty() == expected.is_empty(), "{filter}: {warnings}");
        let mut input = Input::new(Spec { filter: Some(filter.into()), summaries, ..Spec::new(Decoder::Json, "t") });
        for expected in [&*warnings, ""] {
            payloads.iter().for_each(|payload| drop(input.send(payload)));
            assert_eq!(input.plan.take_warnings().concat(), expected);
        }
    }
}

#[test]
fn a_search_estimates_the_same_distinct_counts_each_time() {
    let spec = SummarySpec { distinct: vec!["n".into(), "s".into()], ..summary("", "", "") };
    let mut payloads = Vec::from_iter((0..10_000).map(|n| format!(r#"{{"n":{n},"s":"host-{n}"}}"#)));
    let rows = search(None, &spec, &payloads).0;
    payloads.reverse();
    assert_eq!(search(None, &spec, &payloads).0, rows);
    for name in ["distinct_n", "distinct_s"] {
        assert!(rows[0][name].as_u64().unwrap().abs_diff(10_000) < 700, "{rows:?}");
    }
}

#[test]
fn times_have_a_maximum() {
    let (times, spec) = (["2026-03-14T09:30:00Z", "2026-03-14T10:00:00+01:00"], summary("", "", "time"));
    let (rows, warnings) = search(None, &spec, &times.map(|time| json!({"time": time}).to_string()));
    assert_eq!(parse_time(rows[0]["max_time"].as_str().unwrap().as_bytes()), parse_time(times[0].as_bytes()));
    assert_eq!(warnings, "");
    let mut input = Input::new(Spec { summaries: vec![spec], ..Spec::new(Decoder::Syslog, "t") });
    times.iter().for_each(|time| drop(input.send(format!("<1>1 {time} h a - - - m"))));
    assert_eq!(input.flush()[0]["max_time"], rows[0]["max_time"]);
}

#[test]
fn a_sum_warns_if_it_may_count_traffic_twice() {
    let record = br#"{"a":1,"b":2,"n":3}"#.to_vec();
    let [by_a, by_b] = ["a", "b"].map(|by| {
        let mut query = PayloadQuery::new(None, Some(&summary(by, "n", "")), 1 << 20).unwrap();
        query.process(b"t", &record, NOW_NS);
        query.finish().unwrap().rows(Window::at(NOW_NS, Duration::from_secs(1))).next().unwrap().payload
    });
    let warnings = |by, sum, other| search(None, &summary(by, sum, ""), &[&by_a, other]).1;
    assert!(warnings("", "n", &record).contains("summary rows with records"));
    assert!(warnings("", "n", &by_b).contains("different summaries"));
    assert_eq!([warnings("", "n", &by_a), warnings("topic", "n", &record), warnings("", "b", &record)], [""; 3]);
}

#[test]
fn summaries_are_told_apart_by_all_of_their_keys() {
    for (rows, is_mixed) in [
        ([("s/hosts", r#""a":1,"#), ("s/pairs", r#""a":1,"b":2,"#)], true),
        ([("s/vlans/_", ""), ("s/ports", r#""b":2,"#)], true),
        ([("s/2", r#""a":1,"b":2,"#), ("s/x_y", r#""b":"x/y","#)], false),
        ([("s/_", ""), ("s/2", r#""b":2,"#)], false),
        ([("east", r#""a":1,"#), ("west", r#""a":1,"#)], false),
    ] {
        let mut query = PayloadQuery::new(None, Some(&summary("", "n", "")), 1 << 20).unwrap();
        for (topic, keys) in rows {
            let row = format!(r#"{{"start":"","end":"",{keys}"count":1,"n":1}}"#);
            query.process(topic.as_bytes(), row.as_bytes(), NOW_NS);
        }
        assert_eq!(query.take_warnings().len(), usize::from(is_mixed), "{rows:?}");
    }
}
