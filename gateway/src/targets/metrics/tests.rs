use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use eventstream_settings::{Settings, parse_redacted};

use super::merge::{Amount, Merger, Row, Rule};
use super::paths::Paths;
use super::{Remainders, points};
use crate::item::tests::{item, item_with};

fn config<T: Settings>(keys: &str) -> Arc<T> {
    Arc::new(parse_redacted(&format!("{{{keys}}}"), &|_| None).unwrap().0)
}

/// Returns a statsd row whose window ends 1,000 seconds after 1970.
fn row(fields: &str) -> String {
    format!(r#"{{"start":"1970-01-01T00:16:35Z","end":"1970-01-01T00:16:40Z","interval":5,{fields}}}"#)
}

fn graphite(keys: &str, events: &[(u64, &str)]) -> String {
    shaped_graphite(keys, "", events)
}

/// `events` have the shape already.
fn shaped_graphite(keys: &str, shape: &str, events: &[(u64, &str)]) -> String {
    let (mut paths, mut out) =
        (Paths::new(&config(&format!("address: 'a:1', {keys}")), &config(shape), &Arc::default()), String::new());
    for (offset, payload) in events {
        paths.append(&item(*offset, "top/a.b", payload.as_bytes()), &mut out).unwrap_or_else(|reason| out += &reason);
    }
    out
}

fn influx(keys: &str, payload: &str) -> String {
    let (config, mut out) = (config(&format!("url: 'http://a', database: d, {keys}")), String::new());
    // With this offset, the digits that make a time distinct are 7.
    let offset = 7_u64.wrapping_sub(xxhash_rust::xxh3::xxh3_64(b"0123"));
    points::append(&config, &item(offset, "top", payload.as_bytes()), &mut Remainders::default(), &mut out)
        .unwrap_or_else(|reason| out += &reason);
    out
}

#[test]
fn influx_counts_carry_their_fractions_within_each_series() {
    let config = config("url: 'http://a', database: d");
    let mut remainders = Remainders::default();
    let mut totals = [0; 3];
    for _ in 0..10 {
        let rows = [
            r#""name":"cost","type":"counter","value":0.4"#,
            r#""name":"cost","type":"counter","tags":"a:b","value":-0.3"#,
            r#""name":"cost","type":"timer","count":2.5"#,
        ];
        for (total, fields) in totals.iter_mut().zip(rows) {
            let mut out = String::new();
            points::append(&config, &item(0, "a", row(fields).as_bytes()), &mut remainders, &mut out).unwrap();
            let (_, value) = out.split(' ').nth(1).unwrap().split_once('=').unwrap();
            *total += value.strip_suffix('i').unwrap().parse::<i64>().unwrap();
        }
        remainders.commit();
    }
    assert_eq!(totals, [4, -3, 25]);
}

#[test]
fn graphite_gets_the_names_of_statsd() {
    let counter = row(r#""name":"a  b/ü\n","type":"counter","tags":"env:x y","value":10"#);
    assert_eq!(graphite("", &[(0, &counter)]), "stats.a_b-_;env=x_y 2 1000\nstats_counts.a_b-_;env=x_y 10 1000\n");
    let keys = "legacy_namespace: false, global_prefix: '', prefix_counter: c, global_suffix: h1, flush_counts: false";
    assert_eq!(graphite(keys, &[(0, &counter)]), "c.a_b-_.rate.h1;env=x_y 2 1000\n");
    let timer =
        row(r#""name":"t","type":"timer","count":2,"min":1,"p10":1,"count_10":0,"p99_9":3,"sum_squares_99_9":10"#);
    let expected = ["count 2", "count_ps 0.4", "lower 1", "upper_99_9 3", "sum_squares_99_9 10"];
    assert_eq!(graphite("", &[(0, &timer)]), expected.map(|line| format!("stats.timers.t.{line} 1000\n")).concat());
}

#[test]
fn graphite_gets_only_tags_that_carbon_accepts() {
    let gauge = row(r#""name":"g","type":"gauge","tags":":x,bare,city:東京,k:a;b;c,name:n,ü","value":1"#);
    assert_eq!(graphite("", &[(0, &gauge)]), "stats.gauges.g;_=x;bare=true;city=_;k=a_b_c;_name=n 1 1000\n");
}

#[test]
fn the_rows_around_a_reload_add_up_once() {
    let whole = row(r#""name":"c","type":"counter","value":5"#);
    let (before, after) = (whole.replace("16:40Z", "16:37Z"), whole.replace("16:35Z", "16:37Z"));
    let lines = graphite("flush_counts: false", &[(0, &before), (1, &after), (1, &after)]);
    assert_eq!(lines, "stats.c 1 1000\nstats.c 2 1000\nstats.c 2 1000\n");
}

#[test]
fn a_cut_flush_is_whole_even_if_the_gateway_has_not_seen_its_first_part() {
    let before = row(r#""name":"t","type":"timer","count":4,"max":9"#).replace("16:40Z", "16:37Z");
    let after = row(r#""name":"t","type":"timer","count":1,"max":1,"whole":{"count":5,"max":9}"#);
    let after = after.replace("16:35Z", "16:37Z");
    let expected = ["count 5", "count_ps 1", "upper 9"].map(|line| format!("stats.timers.t.{line} 1000\n")).concat();
    assert_eq!(graphite("", &[(1, &after)]), expected);
    assert!(graphite("", &[(0, &before), (1, &after)]).ends_with(&expected));
    let [set, idle] = [2, 0].map(|size| row(&format!(r#""name":"s","type":"set","value":{size}"#)));
    assert_eq!(graphite("", &[(0, &set), (1, &idle)]), "stats.sets.s.count 2 1000\n".repeat(2));
}

#[test]
fn the_parts_of_a_summarys_window_are_merged() {
    let cut =
        row(r#""n":1,"min_n":3,"peak":7,"size":9"#).replace("16:40Z", r#"16:37Z","whole_end":"1970-01-01T00:16:40Z"#);
    let rest = row(r#""n":20,"min_n":4,"peak":5,"size":9,"whole_start":"1970-01-01T00:16:35Z""#);
    let (keys, shape) = ("name: x, values: [n, min_n, peak, size]", "rename: {max_n: peak}, add: {size: 9}");
    let lines = shaped_graphite(keys, shape, &[(0, &cut), (1, &rest), (1, &rest)]);
    let points = |n| format!("x.min_n 3 1000\nx.n {n} 1000\nx.peak 7 1000\nx.size 9 1000\n");
    assert_eq!(lines, [1, 21, 21].map(points).concat());
    let counter = row(r#""name":"c","type":"counter","value":1"#).replace("16:40Z", "16:37Z");
    assert_eq!(graphite("name: x, values: [value]", &[(0, &counter)]), "x.value 1 1000\n");
}

/// Returns the points that carbon keeps, and the number of reported events. Each row is delivered twice.
fn merged(keys: &str, connection_count: usize, rows: &[String]) -> (String, u64) {
    let (target, merger, mut out) = (config(&format!("address: 'a:1', {keys}")), Arc::default(), String::new());
    let mut writers = Vec::from_iter((0..connection_count).map(|_| Paths::new(&target, &config(""), &merger)));
    for (index, row) in rows.iter().enumerate().chain(rows.iter().enumerate()) {
        let item = item_with((rows.len() - index) as u64, "t", row.as_bytes(), |it| {
            it.draft.shaped.other_series.extend(row.contains("flood").then_some(0))
        });
        writers[index % connection_count].append(&item, &mut out).unwrap();
    }
    let points = BTreeMap::from_iter(out.lines().filter_map(|line| line.strip_suffix(" 1000")?.split_once(' ')));
    let points =
        Vec::from_iter(points.iter().map(|(path, value)| format!("{}={value}", path.rsplit('.').next().unwrap())));
    (points.join(" "), writers.iter().map(|paths| paths.incomplete_count).sum())
}

#[test]
fn records_for_one_point_are_merged_or_reported() {
    let (one, two) = (|| row(r#""count":1"#), || row(r#""count":2"#));
    let rest = || row(r#""count":2,"whole_start":"1970-01-01T00:16:30Z""#);
    let first_late = || row(r#""count":2,"partial":true,"lossless":true"#);
    let late = || row(r#""count":2,"partial":true,"continues":true,"lossless":true"#);
    for (rows, expected, reported) in [
        (vec![one(), two(), row(r#""count":4,"other":true"#)], "count=7", 0),
        (vec![row(r#""count":1,"whole_end":"1970-01-01T00:16:40Z""#), rest()], "count=3", 0),
        (vec![rest()], "count=2", 1),
        (vec![first_late()], "count=2", 0),
        (vec![first_late(), late()], "count=4", 0),
        (vec![one(), late()], "count=3", 0),
        (vec![late(), late()], "", 2),
        (vec![one(), two().replace("16:35", "15:40")], "count=2", 1),
        (vec![row(r#""count":1,"distinct_a":5"#); 2], "count=2 distinct_a=5", 1),
        (vec![row(r#""celsius":21"#), row(r#""celsius":20"#)], "celsius=20", 1),
    ] {
        assert_eq!(merged("name: x, values: [count, distinct_a, celsius]", 1, &rows), (expected.to_owned(), reported));
    }
    assert_eq!(merged("name: x, values: [count]", 2, &[one(), two()]), ("count=3".to_owned(), 1));
}

#[test]
fn statsd_rows_for_one_point_are_merged_or_reported() {
    let of = |name: &str, kind: &str, fields: &str| row(&format!(r#""name":"flood{name}","type":"{kind}",{fields}"#));
    let cut = |name, kind, fields| of(name, kind, fields).replace(r#"40Z""#, r#"37Z","partial":true"#);
    let rest = |name, kind, fields| of(name, kind, fields).replace(r#"35Z""#, r#"37Z","partial":true"#);
    let (five, ten, whole) = (r#""value":5"#, r#""value":10"#, r#""value":5,"whole":{"value":15}"#);
    let timers = [
        r#""count":3,"min":1,"max":3,"mean":2,"sum":6,"p50":2"#,
        r#""count":1,"min":6,"max":6,"mean":6,"sum":6,"p50":6"#,
    ];
    for (rows, expected, reported) in [
        (
            vec![cut("a", "counter", ten), rest("b", "counter", whole), rest("a", "counter", whole)],
            "other=6 other=30",
            0,
        ),
        (vec![cut("a", "counter", ten), rest("a", "counter", ten), rest("a", "counter", whole)], "other=5 other=25", 0),
        (vec![rest("a", "gauge", ten).replace(r#""interval":5,"#, "")], "other=10", 1),
        (vec![cut("a", "set", r#""value":0"#), rest("a", "set", ten), rest("a", "set", whole)], "count=15", 0),
        (vec![cut("a", "gauge", ten), rest("a", "gauge", five)], "other=5", 0),
        (vec![of("a", "gauge", ten), of("b", "gauge", five)], "other=5", 1),
        (
            vec![of("a", "timer", timers[0]), of("b", "timer", timers[1])],
            "count=4 count_ps=0.8 lower=1 mean=3 sum=12 upper=6 upper_50=2",
            1,
        ),
    ] {
        assert_eq!(merged("", 1, &rows), (expected.to_owned(), reported));
    }
    assert_eq!(merged("name: x", 1, &[cut("a", "counter", ten)]), ("value=10".to_owned(), 0));
}

#[test]
fn a_row_for_a_forgotten_second_is_reported() {
    let (mut merger, item) = (Merger::default(), item(0, "t", b""));
    let doubtful = (0..4100).chain([0]).filter(|&time_s| {
        let mut merge = merger.start(&item, Row { time_s, window_ns: [0, 1], ..Row::default() });
        merge.add("a", Rule::Sum, Amount::default());
        merge.doubt.is_some()
    });
    assert_eq!(Vec::from_iter(doubtful), [0]);
}

#[test]
fn a_settled_flush_is_forgotten_unless_further_rows_are_likely() {
    let flush = Row { series: 1, window_ns: [0, 1], ..Row::default() };
    for (case, first, connection_count, settled_offset, is_forgotten) in [
        ("whole", flush, 1, 10, true),
        ("unsettled", flush, 1, 9, false),
        ("cut", Row { is_cut: true, ..flush }, 1, 10, false),
        ("summary", Row { series: 0, ..flush }, 1, 10, false),
        ("two connections", flush, 2, 10, false),
    ] {
        let mut merger = Merger::default();
        (0..connection_count).for_each(|_| _ = merger.add_connection());
        let add = |merger: &mut Merger, offset: u64, topic, row| {
            let item = item_with(offset, topic, b"", |it| it.event.received_time_ns = offset);
            let mut merge = merger.start(&item, row);
            (merge.add("a", Rule::Sum, Amount { value: 1.0, own: None }), merge.doubt.is_some())
        };
        add(&mut merger, 10, "t", first);
        add(&mut merger, 11, "t", Row { time_s: 5, ..flush });
        merger.forget_settled(Some((3, settled_offset)));
        let expected = if is_forgotten { (Some(1.0), true) } else { (Some(2.0), false) };
        assert_eq!(add(&mut merger, 12, "other", flush), expected, "{case}");
    }
}

#[test]
fn points_that_become_other_have_distinct_times_in_influxdb() {
    let cut = row(r#""name":"c","type":"counter","value":1"#).replace("40Z", "37.123456Z");
    for (keys, payload) in [("", &*cut), ("measurement: m", &cut), ("", "m v=1 5\nm v=2 5")] {
        let (config, mut out) = (config(&format!("url: 'http://a', database: d, {keys}")), String::new());
        for offset in [0, 1, 1000] {
            let item = item_with(offset, "t", payload.as_bytes(), |it| {
                it.draft.shaped.other_series.push(xxhash_rust::xxh3::xxh3_128(b"m"))
            });
            points::append(&config, &item, &mut Remainders::default(), &mut out).unwrap();
        }
        let times = BTreeSet::from_iter(out.lines().map(|line| line.rsplit(' ').next()));
        assert_eq!(times.len(), 3 * payload.lines().count(), "{out}");
    }
}

#[test]
fn any_record_becomes_graphite_points() {
    let record =
        r#"{"end":"1970-01-01T00:16:40Z","port":53,"host":"a;b\nc 1 1","bytes":1e3,"http":{"ms":2},"up":true}"#;
    let expected = ["bytes;port=53;host=a_b_c_1_1 1e3", "http.ms;port=53;host=a_b_c_1_1 2"];
    let lines = graphite("name: 'x.{topic}', tags: [port, host]", &[(0, record)]);
    assert_eq!(lines, expected.map(|line| format!("x.top.a_b.{line} 1000\n")).concat());
    assert!(graphite("name: x, values: [up]", &[(0, record)]).starts_with("the record has no number"));
    assert!(graphite("", &[(0, record)]).ends_with("set `name`"));
}

#[test]
fn influxdb_gets_the_points_of_telegraf() {
    let counter = row(r#""name":"a.b c,k=v w","type":"counter","tags":"bare,time:x\\","value":3"#);
    let expected = "a_b\\ c,bare=true,dc=1,k=v\\ w,metric_type=counter,time_=x value=3i 1000000000007\n";
    assert_eq!(influx("add_tags: {dc: 1, k: other}", &counter), expected);
    let timer = row(r#""name":"t","type":"timer","count":2,"max":3,"std":1,"p99_9":3,"sum_90":1"#);
    assert_eq!(influx("", &timer), "t,metric_type=timing count=2i,upper=3,99.9_percentile=3,stddev=1 1000000000007\n");
    for (count, mean, sum, expected) in [(10.0, 7.0, 7.0, 70.0), (3.33, 7.0, 7.0, 21.0), (49.0, 1.0 / 49.0, 1.0, 1.0)] {
        let point =
            influx("", &row(&format!(r#""name":"t","type":"timer","count":{count},"mean":{mean},"sum":{sum}"#)));
        assert!(point.contains(&format!(",sum={expected} ")), "{point}");
    }
    assert!(influx("", &counter.replace("a.b", "[a=b]#")).starts_with("the measurement is empty"));
}

#[test]
fn any_record_becomes_an_influxdb_point() {
    let record = r#"{"time":"2023-11-14T22:13:20.5Z","host":"a\\,b\nm v=1","n":3,"text":"\"\\","up":true,"none":null}"#;
    let expected = r#"top,host=a\,b\nm\ v\=1 n=3i,text="\"\\",up=true 1700000000500000007"#;
    let keys = "measurement: '{1}', tags: [host, absent], integers: [n]";
    assert_eq!(influx(keys, record).trim_end(), expected);
    assert_eq!(influx(&keys.replace("[n]", "[up]"), record), "the field up is not a 64-bit integer");
}

#[test]
fn only_valid_lines_are_passed_on_and_each_has_its_own_time() {
    let payload = "m,dc=2 v=1\r\n# note\nm\\ n v=\"a\nb\",w=2u 5\nm v=\"open\nm v=nan\nm\nm v=1";
    let expected = "m,dc=2 v=1 1700000000123000007\nm\\ n,dc=1 v=\"a\nb\",w=2u 5000000000\nm,dc=1 v=1 1700000000129000007\n\
                    invalid line protocol in line 4: a string has no closing quote; only 3 of 7 lines were left out";
    assert_eq!(influx("precision: s, add_tags: {dc: 1}", payload), expected);
}
