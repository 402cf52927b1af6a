//! The same for calculated fields, keys on either side, and the rows of summaries.

use std::time::Duration;

use eventstream_record::{PayloadQuery, SummarySpec};
use fastrand::Rng;

use super::compare::{assert_same_results, compare, summary};

fn pick<'a>(random: &mut Rng, choices: &[&'a str]) -> &'a str {
    choices[random.usize(..choices.len())]
}

fn times(start_s: u32, length_s: u32) -> String {
    format!(r#""start":"1970-01-01T00:00:{start_s:02}Z","end":"1970-01-01T00:00:{:02}Z""#, start_s + length_s)
}

#[test]
fn questions_about_flows() {
    for random in &mut Vec::from_iter((0..200).map(Rng::with_seed)) {
        let flows = Vec::from_iter((0..30).map(|_| {
let (format, times) = (pick(random, &["ipfix", "ipfix", "other"]), times(random.u32(..4), random.u32(..4)));
let [src, dst] = [(); 2].map(|()| pick(random, &["10.0.0.1", "10.0.0.2", "10.1.0.1", "2001:db8::1"]));
let extra = pick(random, &[r#""sampling_rate":10"#, r#""delta_bytes":3"#, r#""duration":7"#, r#""duration":null"#, r#""reverse_bytes":90"#]);
let [bytes, flags] = [100, 32].map(|limit| random.u32(..limit));
format!(r#"{{"format":"{format}",{times},"src_addr":"{src}","dst_addr":"{dst}","bytes":{bytes},"tcp_flags":{flags},{extra}}}"#)
}));
        let filter = pick(
            random,
            &["duration > 1", "not bits_per_s", "bits_per_s > bytes", "*_addr != 10.0.0.1", "tcp_flags has syn+ack"],
        );
        let by = pick(random, &["*_addr", "*_addr/24", "duration", ""]);
        let spec = SummarySpec {
            both_directions: random.bool(),
            ..summary(by, pick(random, &["bytes", "duration"]), pick(random, &["", "bits_per_s"]))
        };
        assert_same_results(&flows, Some(filter), random.bool().then_some(&spec)).unwrap();
    }
}

#[test]
fn a_flow_counts_once_for_each_different_side() {
    let flows = [r#"{"src_port":53,"dst_port":53}"#, r#"{"src_port":7,"dst_port":53}"#, r#"{"dst_port":53}"#];
    let (_, rows) = assert_same_results(&flows, None, Some(&summary("*_port", "", ""))).unwrap();
    assert_eq!(rows.matches("count").count(), 2);
    assert!(rows.contains(r#":53,\"count\":3"#) && rows.contains(r#":7,\"count\":1"#), "{rows}");
}

#[test]
fn requests_and_replies_have_the_same_service() {
    for (client, server) in [(50_000, 443), (8080, 443), (40_000, 9999), (2000, 8080), (40_000, 51_820), (123, 123)] {
        let flows = [(client, server), (server, client)]
            .map(|(src, dst)| format!(r#"{{"format":"ipfix","src_port":{src},"dst_port":{dst}}}"#));
        let filter = format!("service_port == {server}");
        let (_, rows) = assert_same_results(&flows, Some(&filter), Some(&summary("service_port", "", ""))).unwrap();
        assert!(rows.contains(&format!(r#":{server},\"count\":2"#)), "{client} to {server}: {rows}");
    }
}

#[test]
fn rows_of_summaries() {
    for random in &mut Vec::from_iter((0..400).map(Rng::with_seed)) {
        let is_mixed = random.bool();
        let rows = Vec::from_iter((0..60).map(|index| {
            let unusual = if is_mixed { random.usize(..30) } else { 30 };
            let (times, key) = (
                times(index / 6 * 2, if unusual == 9 { 3 } else { 2 }),
                pick(random, &[r#""k":1"#, r#""k":2"#, r#""k":"a""#, r#""j":1"#]),
            );
            let extra = [r#","partial":true"#, r#","other":true"#, r#","min":1"#].get(unusual).unwrap_or(&"");
            format!(r#"{{{times},{key},"count":1,"bytes":{}{extra}}}"#, pick(random, &["5", "70", "900", "0.5"]))
        }));
        let (every, spread) = (Duration::from_secs(random.u64(1..7)), random.bool().then_some(Duration::from_secs(4)));
        let spec = SummarySpec {
            every,
            spread,
            ..summary(pick(random, &["k", "", "topic"]), "bytes", pick(random, &["", "bytes"]))
        };
        let (filter, [since_ns, until_ns]) = (
            pick(random, &["count", "k == 1", "bytes > 999"]),
            [0..8, 8..24].map(|range| random.i64(range) * 1_000_000_000),
        );
        let compile = || {
            let mut query = PayloadQuery::new(Some(filter), Some(&spec), 1 << 20).ok()?;
            query.set_times(since_ns..until_ns, Some(every), spread);
            Some(query)
        };
        compare(&rows, compile).unwrap();
    }
}

#[test]
fn few_and_many_keys_that_are_far_apart() {
    for count in [1, 70, 5000] {
        let flows = Vec::from_iter(
            (0..6000).map(|n| format!(r#"{{"exporter":"10.{}.0.1","in_if":{},"bytes":{n}}}"#, n % 5, n % count * 4001)),
        );
        assert_same_results(&flows, None, Some(&summary("exporter in_if", "bytes", ""))).unwrap();
    }
}
