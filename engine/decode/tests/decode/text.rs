//! The syslog, statsd and JSON decoders, and topics.

use eventstream_decode::*;
use serde_json::json;

use crate::{Input, assert_fields};

#[test]
fn syslog_headers_are_recognized() {
    let now = "2026-03-14T09:26:53Z";
    let cases = [
        (
            r#"<165>1 2026-03-14T10:26:53.5+01:00 h a 7 ID [x@1 k="]\""] text"#,
            json!({
            "facility": 20, "severity": 5, "time": "2026-03-14T09:26:53.500Z", "hostname": "h", "app": "a",
            "procid": "7", "msgid": "ID", "structured_data": r#"[x@1 k="]\""]"#, "message": "text"}),
        ),
        ("<13>1 - - - - - -", json!({"time": null, "hostname": null, "message": ""})),
        (
            "<30>Dec 31 23:59:59 h a[1]: old\n\0",
            json!({"time": "2025-12-31T23:59:59Z", "procid": "1", "message": "old"}),
        ),
        ("<30>Mar 14 09:26:53 2026 2001:db8::1 a: x", json!({"time": now, "hostname": "2001:db8::1", "app": "a"})),
        ("<30>Mar 14 09:26:53 CRON: x", json!({"hostname": null, "app": "CRON", "message": "x"})),
        (
            "<189>12: r1: *Mar 14 09:26:53 CET: %SYS-5-X: y",
            json!({"time": now, "hostname": "r1", "message": "%SYS-5-X: y"}),
        ),
        ("<189>date=2026-03-14 devname=\"fw\"", json!({"hostname": "fw", "message": "date=2026-03-14 devname=\"fw\""})),
        ("connection failed: timeout", json!({"facility": 1, "severity": 5, "message": "connection failed: timeout"})),
        ("<192>x: y", json!({"severity": 5, "message": "<192>x: y"})),
    ];
    let mut input = Input::of(Decoder::Syslog);
    cases.into_iter().for_each(|(text, expected)| assert_fields(&input.send(text), &[expected]));
    assert_fields(&input.send(b"Gr\xfc\xdfe"), &[json!({"message": "Grüße"})]);
}

#[test]
fn vendor_headers_give_the_host_and_the_time() {
    let mut input = Input::of(Decoder::Syslog);
    for (text, hostname, fraction, message) in [
        ("Mar 14 09:26:53 2001:db8::1 sshd[1]: x", "2001:db8::1", "", "x"),
        ("Mar 14 09:26:53 CST 2026 h app[10]: x", "h", "", "x"),
        ("Mar 14 09:26:53:123 2026 h SHELL/6/CMD: x", "h", ".123", "x"),
        ("Mar 14 09:26:53 Message forwarded from h: sshd[1]: x", "h", "", "x"),
        ("h: 2026 Mar 14 09:26:53 UTC: %ETHPORT-5-IF_UP: x", "h", "", "%ETHPORT-5-IF_UP: x"),
        ("h: *task_0: Mar 14 09:26:53.295: %APF-6-X: x", "h", ".295", "%APF-6-X: x"),
        ("12: h RP/0/RSP0/CPU0:Mar 14 09:26:53.295 : ifmgr[201]: x", "h", ".295", "x"),
        ("1 1773480413.5 h flows x", "h", ".500", "flows x"),
        ("2026:03:14-09:26:53 h ulogd[45]: x", "h", "", "x"),
        (" 03/14/2026:09:26:53 GMT h x y", "h", "", "x y"),
        ("2026-03-14 09:26:53,123 h a: x", "h", ".123", "x"),
    ] {
        let time = format!("2026-03-14T09:26:53{fraction}Z");
        let expected = json!({"hostname": hostname, "time": time, "message": message});
        assert_fields(&input.send(format!("<134>{text}")), &[expected]);
    }
    let fortinet = r#"<189>date=2026-03-14 time=05:26:53 devname="fw" eventtime=1 tz="-0400""#;
    assert_fields(&input.send(fortinet), &[json!({"hostname": "fw", "time": "2026-03-14T09:26:53Z"})]);
}

#[test]
fn local_times_follow_the_zone() {
    let berlin = "CET-1CEST,M3.5.0,M10.5.0/3";
    for (zone, local, utc) in [
        (berlin, "Mar 29 01:59:00", "2026-03-29T00:59:00Z"),
        (berlin, "Mar 29 03:00:00", "2026-03-29T01:00:00Z"),
        ("AEST-10AEDT,M10.1.0,M4.1.0/3", "Jan  5 12:00:00", "2026-01-05T01:00:00Z"),
        // Both hours occur twice. The one that is nearer to the arrival time applies.
        (berlin, "Oct 26 02:30:00", "2025-10-26T01:30:00Z"),
        ("AEST-10AEDT,M10.1.0,M4.1.0/3", "Apr  5 02:30:00", "2026-04-04T15:30:00Z"),
        ("-03:30", "Mar 14 12:00:00", "2026-03-14T15:30:00Z"),
    ] {
        let mut input =
            Input::new(Spec { time_zone: TimeZone::parse(zone).unwrap(), ..Spec::new(Decoder::Syslog, "t") });
        assert_fields(&input.send(format!("<1>{local} h a: m")), &[json!({"time": utc})]);
    }
    assert!(TimeZone::parse("UTC+2").unwrap_err().contains("reverses its sign"));
}

#[test]
fn a_huge_message_is_shortened_instead_of_dropped() {
    let mut input = Input::of(Decoder::Syslog);
    assert_fields(&input.send([b'x'; 60_000]), &[json!({"truncated": null})]);
    assert_fields(&input.send([1; 60_000]), &[json!({"truncated": true})]);
    assert_eq!(input.counts().get(Counter::Shortened), 1);
}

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
