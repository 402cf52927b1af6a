//! Finds the host and the time in messages that consist of `key=value` pairs, as those of firewalls do.

use eventstream_record::value::{Address, split_before};

use super::timestamp::DeviceTime;
use super::words::{is_hostname, name, word};

/// Devices put their own name and time among the first pairs. Later ones describe the traffic.
const PAIRS_MAX: usize = 16;

/// Returns the host, which may be empty, and the time.
#[inline(never)]
pub(super) fn host_and_time(text: &[u8], now: i64) -> (&[u8], Option<DeviceTime<'_>>) {
    let [mut host, mut date, mut time, mut zone, mut instant]: [&[u8]; 5] = Default::default();
    let mut rest = text;
    for index in 0..PAIRS_MAX {
        let (key, [b'=', after @ ..]) = name(rest) else {
            // An unquoted value can contain spaces.
            rest = word(rest).1;
            continue;
        };
        let (value, after) = match value(after) {
            (clock, [b' ', b'A' | b'P', b'M', ..]) if key == b"time" && after[0] != b'"' => {
                after.split_at(clock.len() + 3)
            }
            plain => plain,
        };
        rest = after.get(1..).unwrap_or_default().trim_ascii_start();
        let field = match key {
            b"device_name" if is_sophos_product(value, text) => continue,
            b"devname" | b"device_name" => &mut host,
            // Outside the WebTrends format, this key often has a firmware version.
            b"fw" if text.starts_with(b"id=") || Address::parse(value).is_some() => &mut host,
            // Elsewhere, this key often names the server that a client has connected to.
            b"hostname" if index == 1 && !time.is_empty() => &mut host,
            b"date" => &mut date,
            b"time" => &mut time,
            b"tz" | b"timezone" => &mut zone,
            b"timestamp" | b"eventtime" => &mut instant,
            _ => continue,
        };
        if field.is_empty() {
            *field = value;
        }
        if [host, date, time, zone].iter().all(|field| !field.is_empty()) {
            break;
        }
    }
    if zone.is_empty() && !date.is_empty() {
        // Log collectors move the zone to the end.
        zone = after_key(rest, b"tz=").map_or(zone, |text| value(text).0);
    }
    let whole = |text| match DeviceTime::parse(text, now) {
        Some((time, [])) => Some(time),
        _ => DeviceTime::unix(text),
    };
    let local = DeviceTime::from_parts(date, time, now).or_else(|| whole(time)).map(|time| time.in_zone(zone));
    let exact = local.filter(|time| time.timestamp.offset.is_some());
    let time = exact.or_else(|| whole(instant).map(|time| time.in_zone(zone))).or(local);
    (if is_hostname(host) { host } else { &[] }, time)
}

/// Returns the same from a CEF record. Its values can contain spaces, but `=` is escaped in them.
#[inline(never)]
pub(super) fn cef_host_and_time(text: &[u8], now: i64) -> (&[u8], Option<DeviceTime<'_>>) {
    let is_at_key = |rest: &[u8]| matches!(name(rest.trim_ascii_start()), ([], []) | (_, [b'=', ..]));
    let host = after_key(text, b"dvchost=").map(word).filter(|(host, rest)| is_hostname(host) && is_at_key(rest));
    let time = after_key(text, b"rt=").and_then(|text| match DeviceTime::parse(text, now) {
        Some((time, rest)) => is_at_key(rest).then_some(time),
        None => DeviceTime::unix(word(text).0),
    });
    let zone = after_key(text, b"dtz=").map(|text| word(text).0).filter(|zone| !zone.is_empty());
    let time = time.map(|time| zone.filter(|_| time.zone.is_empty()).map_or(time, |zone| time.in_zone(zone)));
    (host.unwrap_or_default().0, time)
}

/// Returns whether `name` is the product code or the model, which Sophos firewalls send in place of their own name.
fn is_sophos_product(name: &[u8], text: &[u8]) -> bool {
    let is_model = || match split_before(name, |byte| !byte.is_ascii_uppercase()) {
        (b"XG" | b"XGS" | b"SG", [b'0'..=b'9', b'0'..=b'9', rest @ ..]) => {
            rest.iter().all(|byte| matches!(byte, b'0'..=b'9' | b'w'))
        }
        (b"SFV", [b'0'..=b'9', ..]) => name.iter().all(u8::is_ascii_alphanumeric),
        (b"CR", rest @ [b'0'..=b'9', ..]) => {
            let series = split_before(rest, |byte| !byte.is_ascii_digit()).1;
            matches!(series, b"iNG" | b"iNG-XP" | b"wiNG" | b"ia" | b"i" | b"wi")
        }
        _ => matches!(name, b"SFVH" | b"SFVUNL" | b"SF01V"),
    };
    name == b"SFW" || (text.starts_with(b"device=\"SFW\"") && is_model())
}

/// Splits `text` after a value, which may be quoted.
#[inline(always)]
fn value(text: &[u8]) -> (&[u8], &[u8]) {
    let Some(text) = text.strip_prefix(b"\"") else {
        return split_before(text, |byte| matches!(byte, b' ' | b'\t' | b',' | b'|'));
    };
    let is_end = |&at: &usize| text[at] == b'"' && !text[..at].ends_with(b"\\");
    (0..text.len()).find(is_end).map_or((&[], &[]), |end| (&text[..end], &text[end + 1..]))
}

fn after_key<'a>(text: &'a [u8], key: &[u8]) -> Option<&'a [u8]> {
    let is_whole = |&at: &usize| matches!(text[..at], [] | [.., b' ' | b',' | b'|']);
    memchr::memmem::find_iter(text, key).find(is_whole).map(|at| &text[at + key.len()..])
}
