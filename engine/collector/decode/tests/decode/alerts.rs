//! The rows that the alerts of a summary see.

use std::time::Duration;

use eventstream_decode::*;
use eventstream_record::{AlertSpec, SummarySpec, Window};
use serde_json::{Value, json};

use crate::Input;

/// Sends 1,000 bytes for `big` and 100 for `small`, in a window of `seconds` instead of 10. Returns the matching rows,
/// each with whether it can start the alert.
fn matching(when: &str, seconds: i64, is_partial: bool) -> Vec<(Value, bool)> {
    let [by, sum, max] = ["k", "bytes", "limit"].map(|name| vec![name.to_owned()]);
    let alerts = vec![AlertSpec { topic: "a".into(), when: when.into(), ..AlertSpec::default() }];
    let summary = SummarySpec { by, sum, max, alerts, top: Some(1), ..SummarySpec::new("t", Duration::from_secs(10)) };
    let mut input = Input::new(Spec { keep: Keep::None, summaries: vec![summary], ..Spec::new(Decoder::Json, "t") });
    input.send(json!({"k": "big", "bytes": 1000, "limit": 900}).to_string());
    input.send(json!({"k": "small", "bytes": 100, "limit": 70}).to_string());
    let mut partial = input.plan.aggregations()[0].partial();
    assert!(input.agents[0].swap(&mut partial) && input.mergers[0].absorb(&mut partial));
    let window = Window { start_ns: 0, end_ns: seconds * 1_000_000_000, is_partial };
    let rows = input.mergers[0].finish(window, false).next().unwrap().alerts.remove(0).rows;
    rows.into_iter().map(|(row, starts)| (serde_json::from_slice(&row.payload).unwrap(), starts)).collect()
}

#[test]
fn a_key_beyond_top_is_compared_with_its_own_limit() {
    let [(row, true)] = &matching("bits_per_s > max_limit", 10, false)[..] else { panic!("not one row") };
    assert_eq!(
        json!([row["k"], row["bytes_per_s"], row["bits_per_s"], row["count_per_s"]]),
        json!(["small", 10, 80, 0.1])
    );
}

#[test]
fn a_full_table_is_reported_only_if_it_can_hide_a_match() {
    let alert = |when: &str| AlertSpec { topic: "a".into(), when: when.into(), ..AlertSpec::default() };
    // All keys together exceed the last two limits, but no single one comes close.
    let alerts = ["bytes >= 100", "count >= 1", "bytes > 50000", "count > 500"].map(alert).into();
    let (by, sum) = (vec!["k".to_owned()], vec!["bytes".to_owned()]);
    let summary = SummarySpec { by, sum, alerts, max_keys: 16, ..SummarySpec::new("t", Duration::from_secs(10)) };
    let mut input = Input::new(Spec { keep: Keep::None, summaries: vec![summary], ..Spec::new(Decoder::Json, "t") });
    for key in 0..1000 {
        input.send(json!({"k": key, "bytes": 100}).to_string());
    }
    let mut partial = input.plan.aggregations()[0].partial();
    assert!(input.agents[0].swap(&mut partial) && input.mergers[0].absorb(&mut partial));
    let window = Window { start_ns: 0, end_ns: 10_000_000_000, is_partial: false };
    let alerts = input.mergers[0].finish(window, false).next().unwrap().alerts;
    assert_eq!(Vec::from_iter(alerts.iter().map(|alert| alert.may_lack_keys)), [true, true, false, false]);
    assert!(alerts[0].error_bound.is_some_and(|bound| (100.0..=12_500.0).contains(&bound)));
}

#[test]
fn the_length_and_the_gaps_of_a_partial_window_start_nothing() {
    let starts = |when, seconds, is_partial| matching(when, seconds, is_partial).iter().filter(|row| row.1).count();
    assert_eq!(starts("bytes_per_s > 200", 1, true), 0);
    assert_eq!(starts("bytes > 600", 20, true), 0);
    assert_eq!(starts("bytes > 600", 10, true), 1);
    assert_eq!([false, true].map(|is_partial| starts("bytes < 600", 10, is_partial)), [1, 0]);
}

#[test]
fn an_empty_window_counts_as_zero_if_the_condition_asks_for_little_traffic() {
    let alert = |when: &str| AlertSpec { topic: "a".into(), when: when.into(), ..AlertSpec::default() };
    let alerts = Vec::from(["count < 5", "count > 5", "count >= 0"].map(alert));
    let every = Duration::from_secs(10);
    let total = SummarySpec { alerts, ..SummarySpec::new("t", every) };
    let by_key = SummarySpec { by: vec!["k".into()], ..total.clone() };
    let mut input = Input::new(Spec { summaries: vec![by_key, total], ..Spec::new(Decoder::Json, "t") });
    for is_partial in [false, true] {
        let found = input.plan.aggregations()[1].silence(Window { is_partial, ..Window::at(0, every) });
        let starts = Vec::from_iter(found.iter().map(|alert| alert.rows.first().map(|(_, starts)| *starts)));
        assert_eq!(starts, [Some(!is_partial), None, None]);
    }
    input.send(r#"{"k":"db1"}"#);
    let mut partial = input.plan.aggregations()[0].partial();
    assert!(input.agents[0].swap(&mut partial) && input.mergers[0].absorb(&mut partial));
    let found = input.mergers[0].finish(Window::at(0, every), false).next().unwrap().alerts;
    assert_eq!(Vec::from_iter(found.iter().map(|alert| alert.silent_rows.len())), [1, 0, 0]);
    let row: Value = serde_json::from_slice(&found[0].silent_rows[0].0.payload).unwrap();
    assert_eq!(json!([row["k"], row["count"], row["count_per_s"]]), json!(["db1", 0, 0]));
}
