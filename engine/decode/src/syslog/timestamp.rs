//! Parses the timestamps that devices put in syslog headers.

use memchr::memmem;

use super::header::{skip, word};
use crate::time::{self, DAY_SECONDS, Timestamp};
use crate::value::{decimal, split_before};

const MONTHS: [[u8; 3]; 12] =
    [*b"jan", *b"feb", *b"mar", *b"apr", *b"may", *b"jun", *b"jul", *b"aug", *b"sep", *b"oct", *b"nov", *b"dec"];

/// Parses a timestamp in any known form, and returns the text after it and its separator.
pub(super) fn any(text: &[u8]) -> Option<(Timestamp, &[u8])> {
    let (mut timestamp, mut rest) = Timestamp::parse(text).or_else(|| bsd(text)).or_else(|| numeric(text))?;
    if let [b' ', after @ ..] = rest {
        let (zone, after) = split_before(after, |byte| !byte.is_ascii_uppercase());
        // Other abbreviations are ambiguous. They also look like a host or a tag, unless a Cisco mnemonic or the year
        // follows.
        let is_abbreviation = (3..=5).contains(&zone.len());
        if matches!(zone, b"UTC" | b"GMT") && matches!(after, [b':' | b' ', ..]) {
            (timestamp.offset, rest) = (timestamp.offset.or(Some(0)), after);
        } else if is_abbreviation && after.starts_with(b": %") {
            rest = after;
        }
        if let Some((year, after)) = after.strip_prefix(b" ").and_then(year)
            && is_abbreviation
            && timestamp.year.is_none()
        {
            (timestamp.year, rest) = (Some(year), after);
        }
    }
    matches!(rest, [] | [b' ' | b':', ..]).then(|| (timestamp, skip(skip(rest, b":").trim_ascii_start(), b": ")))
}

/// Parses `Mar 14 09:26:53`, with an optional year before the month, after the day or after the time.
fn bsd(text: &[u8]) -> Option<(Timestamp, &[u8])> {
    let mut found_year = None;
    let mut skip_year = |text| {
        let (year, rest) = year(text).filter(|_| found_year.is_none())?;
        found_year = Some(year);
        Some(rest)
    };
    // Cisco marks a clock that is not synchronized with `*` or `.`.
    let text = skip(skip(text, b"*"), b".");
    let (month, rest) = skip_year(text).unwrap_or(text).trim_ascii_start().split_first_chunk::<3>()?;
    let month = MONTHS.iter().position(|name| *name == month.map(|letter| letter | 0x20))? as i64 + 1;
    let (day, rest) = word(rest.strip_prefix(b" ")?.trim_ascii_start());
    let day = decimal(day).filter(|day| (1..=31).contains(day))? as i64;
    let mut clock = Timestamp { month, day, ..Timestamp::default() };
    let rest = clock.parse_clock(skip_year(rest).unwrap_or(rest).trim_ascii_start())?;
    let rest = rest.strip_prefix(b" ").and_then(skip_year).unwrap_or(rest);
    Some((Timestamp { year: found_year, ..clock }, rest))
}

/// Parses a year, but not the start of an IPv6 address such as `2001:db8::1`.
fn year(text: &[u8]) -> Option<(i64, &[u8])> {
    let (digits, rest) = text.split_first_chunk::<4>()?;
    let year = decimal(digits).filter(|year| (1970..2200).contains(year))?;
    matches!(rest, [b' ', ..] | [b':'] | [b':', b' ', ..]).then_some((year as i64, rest))
}

/// Parses Sophos UTM's `2026:03:14-09:26:53`, and NetScaler's `03/14/2026:09:26:53`.
fn numeric(text: &[u8]) -> Option<(Timestamp, &[u8])> {
    match *text {
        [a, b, c, d, b':', e, f, b':', g, h, b'-', ref clock @ ..]
        | [e, f, b'/', g, h, b'/', a, b, c, d, b':', ref clock @ ..] => {
            Timestamp::on_date([a, b, c, d, e, f, g, h], clock)
        }
        _ => None,
    }
}

/// Parses Meraki's `1773480413.123456789`, in seconds since the Unix epoch.
pub(super) fn unix(word: &[u8]) -> Option<Timestamp> {
    let (seconds, [b'.', fraction @ ..]) = word.split_at_checked(10)? else { return None };
    let (seconds, scale) = (decimal(seconds)? as i64, 10_i64.pow(9_usize.checked_sub(fraction.len())? as u32));
    let (year, month, day) = time::date(seconds / DAY_SECONDS);
    let (seconds, fraction_ns) = (seconds % DAY_SECONDS, decimal(fraction)? as i64 * scale);
    Some(Timestamp { year: Some(year), month, day, seconds, fraction_ns, offset: Some(0) })
}

/// Finds the time in Fortinet's `date=2026-03-14 time=09:26:53 tz="+0100"`.
pub(super) fn fortinet(text: &[u8]) -> Option<Timestamp> {
    let value = |key: &[u8]| Some(skip(&text[memmem::find(text, key)? + key.len()..], b"\""));
    let &[a, b, c, d, b'-', e, f, b'-', g, h, ..] = value(b"date=")? else { return None };
    let (timestamp, _) = Timestamp::on_date([a, b, c, d, e, f, g, h], value(b" time=")?)?;
    Some(Timestamp { offset: value(b" tz=").and_then(time::offset).map(|(offset, _)| offset), ..timestamp })
}
