//! The syslog decoder.

use eventstream_decode::*;
use proptest::prelude::*;
use proptest::sample::select;
use serde_json::json;

use crate::{Input, assert_fields};

const NOW: &str = "2026-03-14T09:26:53Z";

#[test]
fn syslog_headers_are_recognized() {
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
        ("<30>Mar 14 09:26:53 2026 2001:db8::1 a: x", json!({"time": NOW, "hostname": "2001:db8::1", "app": "a"})),
        ("<30>Mar 14 09:26:53 CRON: x", json!({"hostname": null, "app": "CRON", "message": "x"})),
        (
            "<189>12: r1: *Mar 14 10:26:53 CET: %SYS-5-X: y",
            json!({"time": NOW, "hostname": "r1", "message": "%SYS-5-X: y"}),
        ),
        ("<189>date=2026-03-14 devname=\"fw\"", json!({"hostname": "fw", "message": "date=2026-03-14 devname=\"fw\""})),
        ("connection failed: timeout", json!({"facility": 1, "severity": 5, "message": "connection failed: timeout"})),
        ("<13>1 - h Vpn: - - - up", json!({"app": "Vpn", "message": "up"})),
        (
            "<23>Mar 14 09:26:53 h fw1: NetScreen up",
            json!({"hostname": "h", "app": null, "message": "fw1: NetScreen up"}),
        ),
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
        ("Mar 14 17:26:53 CST 2026 h app[10]: x", "h", "", "x"),
        ("Mar 14 09:26:53:123 2026 h SHELL/6/CMD: x", "h", ".123", "x"),
        ("Mar 14 09:26:53 Message forwarded from h: sshd[1]: x", "h", "", "Message forwarded from h: sshd[1]: x"),
        ("5: h: Mar 14 09:26:53 gmt: %A-1-B: x", "h", "", "%A-1-B: x"),
        ("5: h: Mar 14 09:26:53 Lisbon: %A-1-B: x", "h", "", "%A-1-B: x"),
        ("h: 2026 Mar 14 09:26:53 UTC: %ETHPORT-5-IF_UP: x", "h", "", "%ETHPORT-5-IF_UP: x"),
        ("h: *task_0: Mar 14 09:26:53.295: %APF-6-X: x", "h", ".295", "%APF-6-X: x"),
        ("12: h RP/0/CPU0:Mar 14 09:26:53.295 : a[2]: x", "h", ".295", "12: h RP/0/CPU0:Mar 14 09:26:53.295 : a[2]: x"),
        ("5: h: Mar 14 03:26:53 mdt: %A-1-B: x", "h", "", "%A-1-B: x"),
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
fn names_after_a_timestamp_do_not_change_it() {
    let mut input = Input::of(Decoder::Syslog);
    for (text, hostname) in [
        ("@ GMT-1 a[1]: x", Some("GMT-1")),
        ("@ MSK link is down", Some("MSK")),
        ("@ ICT %A-1-B: x", Some("ICT")),
        ("@ est: %A-1-B: x", None),
        ("2026-03-14T09:26:53Z PM a: x", Some("PM")),
        ("31: @ 192.0.2.5 h: 31: @ UTC: %A-1-B: x", None),
        ("31: @ h: 31: @ UTC: %A-1-B: x", None),
        // The arrival time confirms that these are zones.
        ("Mar 14 08:26:53 GMT-1 a[1]: x", None),
        ("Mar 14 12:26:53 MSK %A-1-B: x", None),
        ("Mar 14 04:26:53 est: %A-1-B: x", None),
    ] {
        assert_fields(&input.send(text.replace('@', "Mar 14 09:26:53")), &[json!({"time": NOW, "hostname": hostname})]);
    }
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
        ("UTC", "Feb 29 12:00:00", "2024-02-29T12:00:00Z"),
        (berlin, "Mar 14 10:26:53 Europe/Berlin", NOW),
        ("-03:30", "Mar 14 12:00:00", "2026-03-14T15:30:00Z"),
        ("<+0545>-5:45", "Mar 14 12:00:00", "2026-03-14T06:15:00Z"),
        ("CET-01:00CEST-02,M03.5.0/02:00,M10.5.0/03", "Jul 14 12:00:00", "2026-07-14T10:00:00Z"),
        ("EST5EDT", "Jul 14 2100 12:00:00", "2100-07-14T16:00:00Z"),
        ("Asia/Kolkata", "Mar 10 12:00:00 IST", "2026-03-10T06:30:00Z"),
        ("Asia/Manila", "Mar 10 12:00:00 PST", "2026-03-10T04:00:00Z"),
        ("+08:00", "Mar 10 12:00:00 CST", "2026-03-10T04:00:00Z"),
        (berlin, "Oct 26 02:30:00 CEST", "2025-10-26T00:30:00Z"),
        // No yearly rule describes Ramadan, or daylight saving time that has been abolished.
        ("Africa/Casablanca", "Mar 14 12:00:00", "2026-03-14T12:00:00Z"),
        ("America/Sao_Paulo", "Jan 14 2018 12:00:00", "2018-01-14T14:00:00Z"),
    ] {
        let time_zone = TimeZone::parse(zone).ok().or_else(|| TimeZone::named(zone)).expect(zone);
        let mut input = Input::new(Spec { time_zone, ..Spec::new(Decoder::Syslog, "t") });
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
fn a_timestamp_is_read_whole() {
    let mut input = Input::of(Decoder::Syslog);
    for time in [
        "Mar 13 2026 11:26:53 PM.000 HST",
        "March 14, 2026 12:26:53 AM -09:00",
        "3/14/2026 5:26:53 pm GMT+8",
        "14/03/2026:01:26:53 -0800",
        "14.03.2026 10:26:53 (UTC+01:00)",
        "Sat, 14 Mar 2026 10:26:53 +0100 CET",
        "Sat Mar 14 14:56:53 IST 2026",
        "Mar 13 2026 11:26:53 p.m. HST",
        "Mar 13 2026 11:26:53  PM, -10",
        "Mar 14 01:26:53 -0800,",
        "Mar 14 01:26:53 [-0800]",
        "Mar 14 10:26:53 (CET)",
        "Mar 14 09:26:53 utc",
        "Mar 14 09:26:53 Etc/UTC",
        "Mar 14 10:26:53 CET+1",
        "Mar 14 10:26:53 CET-1",
        "2026 Mar 14 03:26:53 TZ-6",
        "2026-03-14T10:26:53+01:00[Europe/Berlin]",
        "Mar 14 17:26:53 PST",
        "Mar 14 01:26:53 PST",
        "2026-3-14 05:26:53 EDT",
        "2026/03/14 10:26:53+01",
        "1 2026-03-14T04:26:53-5:00",
    ] {
        let expected = json!({"time": NOW, "hostname": "h", "app": "a", "message": "x"});
        assert_fields(&input.send(format!("<1>{time} h a: x")), &[expected]);
    }
    for date in ["03/04/2026", "04/03/2026"] {
        assert_fields(&input.send(format!("{date}:09:26:53 GMT h x")), &[json!({"time": "2026-03-04T09:26:53Z"})]);
    }
    for unclear in ["Mar 14 12:00:00 IST: %A-1-B: x", "Mar 14 12:00:00 LOCAL: %A-1-B: x", "2026-03-14T09:26:53+1x y"] {
        assert_fields(&input.send(unclear), &[json!({"time": null, "hostname": null, "message": unclear})]);
    }
}

/// In each case, `@` stands for an RFC 3164 time and `~` for an RFC 5424 version and time. `^` marks the message.
#[test]
fn only_hosts_and_programs_become_hostname_and_app() {
    let mut input = Input::of(Decoder::Syslog);
    for (text, hostname, app) in [
        ("^503: backend down since 2026-03-14 09:20:00 retrying", "", ""),
        ("^503: backend: 2026-03-14 09:20:00: retrying", "", ""),
        ("^ERROR:root:no disk", "", ""),
        ("^db1:5432 is down", "", ""),
        ("^E_1042: no disk", "", ""),
        (" sshd[8]: ^x", "", "sshd"),
        ("2026-03-14 09:26:53,120 ^ERROR payment failed", "", ""),
        ("2026-03-14 09:26:53,120 ^payment failed", "", ""),
        ("@ ^Connection closed by peer", "", ""),
        ("@ ^last message repeated 2 times", "", ""),
        ("@ ^Invalid user: bob", "", ""),
        ("@ ^Access denied: bob", "", ""),
        ("@ ^connection closed by peer", "", ""),
        ("@ Gateway kernel: ^x", "Gateway", "kernel"),
        ("@ Gateway ^last message repeated 2 times", "Gateway", ""),
        ("2026-03-14 09:26:53 Core ^%%01A/5/B: x", "Core", ""),
        ("@ 4711 a[8]: ^x", "4711", "a"),
        ("@ MSK-3 a[8]: ^x", "MSK-3", "a"),
        ("^Mar 14 18:26:53 Asia/Tokyo h a: x", "h", "a"),
        ("^Mar 14 05:26:53 EST5EDT h a: x", "h", "a"),
        ("^Mar 14 12:00:00 TZ-6 h a: x", "h", "a"),
        ("@ proxy ^denied: x", "proxy", ""),
        ("^h: 2026 @ UTC: x", "h", ""),
        ("@ h ^CET: %A-1-B: x", "h", ""),
        ("@ h ^LC/0/1/CPU0:@: x", "h", ""),
        ("5: ^CARD 2/1: @: %A-1-B: x", "", ""),
        ("5: ^AP:0000.5e00.5301: @: %A-1-B: x", "", ""),
        ("h: *Link Task: @: ^%A-1-B: x", "h", "Link Task"),
        ("@ ^42 files copied", "", ""),
        ("@ ^2048 bytes sent", "", ""),
        ("@ ^-1, no result", "", ""),
        ("@ ^Forwarded from h: a[8]: x", "h", "a"),
        ("@ 123456789012 210987654321: ^x", "123456789012", "210987654321"),
        ("@ h db:^connected", "h", "db"),
        ("@ h почта: ^x", "h", "почта"),
        ("^Feb 30 09:26:53 h a: x", "h", "a"),
        ("^2026-14-03 09:26:53 h a: x", "h", "a"),
        ("^1 9999-03-14T09:26:53Z h a - - - x", "h", "a"),
        ("^503: @: retrying", "", ""),
        ("^5: h: Mar 14 04:26:53 Eastern: %A-1-B: x", "h", ""),
        ("^action=upgrade fw=v1.2", "", ""),
        ("@ ^@ h a: x", "", ""),
        ("@ Agent: ^%A-1-B: x", "", "Agent"),
        ("@ ^ERROR", "", ""),
        ("@ XYZT h a[8]: ^x", "h", "a"),
        ("@ WEST sshd[8]: ^x", "WEST", "sshd"),
        ("@ ^user.info h auth: x", "h", "auth"),
        ("@ slot1/h ^notice tmsh[8]: x", "slot1/h", "tmsh"),
        ("@ h ^192.0.2.5 dhcpd[8]: x", "h", "dhcpd"),
        ("@ h ^00042 ports: x", "h", "ports"),
        ("@ h ^killed worker[8]: x", "h", ""),
        ("@ h ^State: Open, Door: 3", "h", ""),
        ("@ h ^a-program-with-a-longer-name[123 x", "h", "a-program-with-a-longer-name"),
        ("@ h ^Auth_Log 0042 x", "h", "Auth_Log"),
        ("@ h a - - - ^x", "h", "a"),
        ("@ h1,^rule=7", "h1", ""),
        ("@ h1: ^h1: x", "h1", ""),
        ("@ ^[h:disk.failed:error]: x", "h", ""),
        ("@ 192.0.2.5: ^%A-1-B: x", "192.0.2.5", ""),
        ("5: 2nd-floor: 0042: @: ^%A-1-B: x", "2nd-floor", ""),
        ("5: 2001:db8::1: @: ^%A-1-B: x", "2001:db8::1", ""),
        ("5: ^1w2d: %A-1-B: x", "", ""),
        ("5: h: ^00:01:02: %A-1-B: x", "h", ""),
        ("~ h ^CEF:0|a|b|1|2|one two three - four|5|", "h", ""),
        ("~ h ^retried 3 times today", "h", ""),
        ("~ h raid: ^disk two - failed", "h", "raid"),
        ("~ host app web.1 - ^x", "host", "app"),
        ("~ host heroku router - ^at=info", "host", "heroku"),
        ("~ PM a 8 - ^x", "PM", "a"),
        ("@ Office-GW Office-GW sshd[8]: ^x", "Office-GW", "sshd"),
        ("@ gw.example.org gw sshd[8]: ^x", "gw.example.org", "sshd"),
        ("@ UDMPRO UDMPRO kernel: ^x", "UDMPRO", "kernel"),
        ("Office-GW Office-GW sshd[8]: ^x", "Office-GW", "sshd"),
        ("@ backup ^backup finished: 3 files", "backup", ""),
        ("@ h nginx:1.27[8]: ^x", "h", "nginx:1.27"),
        ("@ redis:latest[8]: ^x", "", "redis:latest"),
        ("postgres:16/db/0123456789ab[8]: ^x", "", "postgres:16/db/0123456789ab"),
        ("@ h reg.example:5000/team/shop:v2[8]: ^x", "h", "reg.example:5000/team/shop:v2"),
        ("@ h debug:latest[8]: ^x", "h", "debug:latest"),
        ("^device=\"SFW\" device_name=\"SFV4C6\"", "", ""),
        ("^device=\"SFW\" device_name=\"CR750iNG-XP\"", "", ""),
        ("@ h kernel:^[8]: x", "h", "kernel"),
        ("@ h ^http://a/b[8]: x", "h", ""),
        ("^device_name=\"SFW\" device_model=\"XGS126\"", "", ""),
        ("^device=\"SFW\" device_name=\"XG230\"", "", ""),
        ("^device=\"SFW\" device_name=\"XG230-berlin\"", "XG230-berlin", ""),
    ] {
        let text = text.replace('@', "Mar 14 09:26:53").replace('~', &format!("1 {NOW}"));
        let [hostname, app] = [hostname, app].map(|field| Some(field).filter(|field| !field.is_empty()));
        let expected = json!({"hostname": hostname, "app": app, "message": text.split('^').nth(1)});
        assert_fields(&input.send(format!("<1>{}", text.replace('^', ""))), &[expected]);
    }
}

#[test]
fn pairs_give_the_host_and_the_time() {
    let mut input = Input::of(Decoder::Syslog);
    for text in [
        r#"note="\" devname=x" date=2026-03-14 time=10:26:53 timezone="CET" device_name="h""#,
        "date=2026-03-14,time=02:26:53,devname=h,eventtime=1773480413000000000",
        r#"id=a time="2026-03-14 09:26:53 UTC" hostname=x fw=h"#,
        "date=2026-03-14 time=05:26:53 PM site=New Town devname=h tz=+0800",
        "time=1773480413|hostname=h|a=b",
        "CEF:0|a|b|1|2|c|5|start=1 rt=Mar 14 2026 04:26:53 EST dvchost=h",
        "CEF:0|a|b|1|2|c|5|rt=Mar 14 2026 18:26:53 dtz=JST dvchost=h",
    ] {
        assert_fields(&input.send(text), &[json!({"time": NOW, "hostname": "h", "message": text})]);
    }
}

#[test]
fn the_longest_prefix_selects_a_senders_zone() {
    let networks = [("192.0.2.0", 25, "+01:00"), ("192.0.2.8", 30, "+02:00"), ("::", 0, "+03:00")];
    let zones = networks.map(|(address, bits, zone)| (address.parse().unwrap(), bits, TimeZone::parse(zone).unwrap()));
    let mut input = Input::new(Spec { time_zones: zones.into(), ..Spec::new(Decoder::Syslog, "t") });
    for (host, hour) in [(7, 10), (8, 11), (11, 11), (12, 10), (127, 10), (128, 9)] {
        assert_fields(&input.send_to(0, host, format!("Mar 14 {hour:02}:26:53 a: x")), &[json!({"time": NOW})]);
    }
}

#[test]
fn raw_is_the_message_as_received_and_never_shortens_it() {
    let filter = Some("raw contains '<1>'".into());
    let mut input = Input::new(Spec { raw: true, filter, ..Spec::new(Decoder::Syslog, "t") });
    assert_fields(&input.send("\u{feff}<1>a: x\n"), &[json!({"raw": "\u{feff}<1>a: x\n", "message": "x"})]);
    assert!(input.send("<2>a: x").is_empty());
    let long = "x".repeat(60_000);
    assert_fields(&input.send(format!("<1>{long}")), &[json!({"raw": null, "message": long, "truncated": true})]);
    assert_fields(&Input::of(Decoder::Syslog).send("x"), &[json!({"raw": null})]);
}

/// Parts of headers. Each `#` becomes a different word.
#[rustfmt::skip]
const PIECES: &[&str] = &[
    "#", "#", "#:", "#:", "#1", "2#:", "#[#]:", "#[7]:", "#[7", "*#:", "#/#", "#/0/#:", "#,#=#", "#=#", "[#]", "#:#",
    "[#:#:error]:", "[# #=\"#\"]", "%A-1-#:", "CEF:0|#|#", "{\"#\"", "-", "- - -", ":", "", "503:", "info", "user.info",
    "ERROR", "1w2d:", "192.0.2.9", "192.0.2.9:", "PM", "CST", "-0800", "Mar 14 09:26:53", "*Mar 14 09:26:53:", NOW,
    "2026-03-14 09:26:53", "1773480413.5", "Message forwarded from", "Feb 30 09:26:53", "*#", "CET-1", "Asia/Tokyo",
];
const STARTS: &[&str] = &["", "5: ", "Mar 14 09:26:53 ", "1 ", "1 - ", "1 2026-03-14T09:26:53Z "];

proptest! {
    #![proptest_config(ProptestConfig::with_cases(3000))]

    #[test]
    fn no_text_is_lost_or_moved(start in select(STARTS), pieces in prop::collection::vec(select(PIECES), 0..8)) {
        let (mut text, mut words) = (start.to_owned() + &pieces.join(" "), Vec::new());
        while text.contains('#') {
            words.push(format!("q{}z", char::from(b'a' + words.len() as u8)));
            text = text.replacen('#', &words[words.len() - 1], 1);
        }
        let record = &Input::of(Decoder::Syslog).send(format!("<1>{text}"))[0];
        let fields = ["hostname", "app", "procid", "msgid", "structured_data", "message"];
        let fields = fields.map(|name| record[name].as_str().unwrap_or_default());
        prop_assert!(text.ends_with(fields[5]), "{text}: {record}");
        let stored = fields.join(" ");
        let positions: Option<Vec<_>> = words.iter().map(|word| stored.rfind(word)).collect();
        prop_assert!(positions.is_some_and(|positions| positions.is_sorted()), "{text}: {record}");
        for word in ["info", "ERROR", "1w2d", "192.0.2.9", "forwarded", "Feb"] {
            // The decoder drops a repeated host name.
            let repeats = usize::from(fields[0] == word);
            prop_assert!(stored.matches(word).count() + repeats >= text.matches(word).count(), "{text}: {record}");
        }
    }
}
