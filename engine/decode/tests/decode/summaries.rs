use std::collections::BTreeMap;
use std::time::Duration;

use eventstream_decode::*;
use proptest::prelude::*;
use serde_json::{Value, json};

use crate::Input;

fn input(max_keys: usize, top: Option<usize>) -> Input {
    let [by, sum, min, max, distinct] = ["k", "n", "n", "n", "n"].map(|name| vec![name.to_owned()]);
    let summary =
        SummarySpec { by, sum, min, max, distinct, top, max_keys, ..SummarySpec::new("t", Duration::from_secs(10)) };
    Input::new(Spec { keep: Keep::None, summaries: vec![summary], ..Spec::new(Decoder::Json, "t") })
}

fn key(index: usize) -> Value {
    [json!(null), json!(true), json!(7), json!(-0.5)]
        .get(index)
        .cloned()
        .unwrap_or_else(|| json!("x".repeat(index - 4)))
}

#[test]
fn sums_stop_at_the_largest_float() {
    let mut input = input(8, None);
    for (agent, key, n) in [(0, "up", 1e308), (0, "both", 1e308), (1, "both", -1e308)].repeat(2) {
        input.send_to(agent, 1, json!({"k": key, "n": n}).to_string());
    }
    let sums: Vec<_> = input.flush().iter().map(|row| row["n"].as_f64()).collect();
    assert_eq!(sums, [Some(f64::MAX), Some(0.0)]);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn merged_tables_agree_with_a_model(
        records in prop::collection::vec((0..3_usize, 0..24_usize, -50..50_i64), 1..200),
        max_keys in 1..48_usize,
    ) {
        let mut input = input(max_keys, None);
        // The second window runs on reused tables.
        for records in [&records[..], &records[records.len() / 2..]] {
            let mut model: BTreeMap<String, Vec<i64>> = BTreeMap::new();
            for &(agent, index, n) in records {
                input.send_to(agent, 1, json!({"k": key(index), "n": n}).to_string());
                model.entry(key(index).to_string()).or_default().push(n);
            }
            let rows = input.flush();
            let column = |name: &'static str| rows.iter().map(move |row| row[name].as_i64().unwrap());
            let all = || records.iter().map(|record| record.2);
            prop_assert_eq!((column("count").sum::<i64>(), column("n").sum::<i64>()), (records.len() as i64, all().sum()));
            prop_assert_eq!((column("min_n").min(), column("max_n").max()), (all().min(), all().max()));
            prop_assert_eq!(rows.len(), model.len().min(max_keys + 1));
            for row in rows.iter().filter(|_| model.len() <= max_keys) {
                let values = &model[&row["k"].to_string()];
                let expected = json!([values.len(), values.iter().sum::<i64>(), values.iter().min(), values.iter().max()]);
                prop_assert_eq!(json!([row["count"], row["n"], row["min_n"], row["max_n"]]), expected);
            }
        }
    }
}

#[test]
fn heavy_hitters_that_start_late_are_found_in_a_flood() {
    let mut input = input(500, Some(5));
    for index in 0..60_000_u64 {
        let key = if index >= 30_000 && index % 20 == 0 { index / 20 % 5 } else { 100 + index };
        input.send_to(index as usize % 3, 1, format!(r#"{{"k":{key},"n":{}}}"#, 100_000 + index));
    }
    let rows = input.flush();
    for row in &rows[..5] {
        assert!(row["k"].as_u64().unwrap() < 5 && row["count"].as_u64().unwrap() > 250, "{row}");
        assert!(row["count"].as_u64().unwrap().abs_diff(row["distinct_n"].as_u64().unwrap()) < 20, "{row}");
    }
    assert_eq!((rows.len(), &rows[5]["other"]), (6, &json!(true)));
    assert_eq!(rows.iter().map(|row| row["count"].as_u64().unwrap()).sum::<u64>(), 60_000);
    assert!(rows[5]["distinct_n"].as_u64().unwrap().abs_diff(58_500) < 3000, "{}", rows[5]);
}
