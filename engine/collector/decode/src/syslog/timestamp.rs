//! Parses the timestamps that devices put in syslog headers. A timestamp is read whole or not at all.

use eventstream_record::time::{self, DAY_SECONDS, Timestamp};
use eventstream_record::value::{decimal, split_before};

use super::abbreviations;
use super::tag::Tag;
use super::words::{is_alphabetic, is_hostname, is_level, is_mnemonic, skip, word};

#[rustfmt::skip]
const MONTHS: [&str; 12] = [
    "january", "february", "march", "april", "may", "june", "july", "august", "september", "october", "november",
    "december",
];
const WEEKDAYS: [&[u8; 3]; 7] = [b"Mon", b"Tue", b"Wed", b"Thu", b"Fri", b"Sat", b"Sun"];
const HALF_DAY_SECONDS: i64 = DAY_SECONDS / 2;
/// Largest delay or clock error with which a timestamp counts as the current time of some zone.
const DELAY_SECONDS_MAX: i64 = 120;

/// A timestamp, and the name of its zone if it has one instead of an offset.
#[derive(Clone, Copy, Debug)]
pub(super) struct DeviceTime<'a> {
    pub(super) timestamp: Timestamp,
    pub(super) zone: &'a [u8],
}

impl<'a> DeviceTime<'a> {
    /// Parses a timestamp in any known form, and returns the rest too. `now` is the arrival time in seconds.
    #[inline(always)]
    pub(super) fn parse(text: &'a [u8], now: i64) -> Option<(Self, &'a [u8])> {
        let (timestamp, rest) = match rfc3164(text) {
            Some(found) => found,
            None => Timestamp::parse(text).or_else(|| unusual(text, now))?,
        };
        let time = Self { timestamp, zone: &[] };
        // Most host names cannot be the start of a suffix.
        if matches!(rest, [b' ', b'a'..=b'z', second, ..] if !matches!(second, b'm' | b'.' | b't')) {
            return Some((time, rest));
        }
        time.with_suffixes(rest, now)
    }

    /// Parses a date and a time of day that are in separate fields.
    pub(super) fn from_parts(day: &[u8], time_of_day: &'a [u8], now: i64) -> Option<Self> {
        let (mut timestamp, []) = date(day, now)? else { return None };
        let rest = clock(&mut timestamp, time_of_day)?;
        Some(Self { timestamp, zone: &[] }.with_suffixes(rest, now)?.0)
    }

    /// Parses a Unix time since 2001, such as `1773480413.5`, or one in milliseconds, microseconds or nanoseconds.
    pub(super) fn unix(word: &[u8]) -> Option<Self> {
        let (seconds @ [b'1' | b'2', ..], rest) = word.split_at_checked(10)? else { return None };
        let digits = rest.strip_prefix(b".").or(rest.len().is_multiple_of(3).then_some(rest))?;
        let (seconds, (fraction_ns, [])) = (decimal(seconds)? as i64, fraction(digits)) else { return None };
        let ((year, month, day), seconds) = (time::date(seconds / DAY_SECONDS), seconds % DAY_SECONDS);
        let timestamp = Timestamp { year: Some(year), month, day, seconds, fraction_ns, offset: Some(0) };
        Some(Self { timestamp, zone: &[] })
    }

    /// Applies an offset or the name of a zone from a separate field.
    pub(super) fn in_zone(mut self, zone: &'a [u8]) -> Self {
        match utc_offset(zone).or_else(|| offset(zone)) {
            _ if self.timestamp.offset.is_some() => {}
            Some((offset, [])) => self.timestamp.offset = Some(offset),
            _ => self.zone = zone,
        }
        self
    }

    /// Reads the name in `09:26:53 Eastern: %SYS-5-X`. Cisco's `clock timezone` command accepts any word.
    #[inline]
    pub(super) fn with_cisco_zone(self, rest: &'a [u8]) -> (Self, &'a [u8]) {
        let [b' ', text @ ..] = rest else { return (self, rest) };
        let (zone, after) = split_before(text, |byte| matches!(byte, b':' | b' ' | b'['));
        let has_zone = self.timestamp.offset.is_some() || !self.zone.is_empty();
        let is_zone = !has_zone && !is_level(zone) && after.strip_prefix(b": ").is_some_and(is_mnemonic);
        if is_zone { (self.in_zone(zone), after) } else { (self, rest) }
    }

    /// Returns whether resolving the time can fail. This is much faster than resolving it.
    #[inline(always)]
    pub(super) fn is_doubtful(&self) -> bool {
        let Timestamp { year, month, day, .. } = self.timestamp;
        let exists =
            matches!((month, day), (1..=12, 1..=28) | (1 | 3..=12, 29 | 30) | (1 | 3 | 5 | 7 | 8 | 10 | 12, 31));
        !exists || !self.zone.is_empty() || year.is_some_and(|year| !(1678..2262).contains(&year))
    }

    /// Reads `PM`, an offset, a zone and a year after the seconds.
    #[inline(never)]
    fn with_suffixes(mut self, mut rest: &'a [u8], now: i64) -> Option<(Self, &'a [u8])> {
        rest = self.half_of_day(rest).unwrap_or(rest);
        if !rest.starts_with(b" ") && (self.timestamp.offset.is_none() || rest.starts_with(b"[")) {
            match offset(rest) {
                Some((offset, after)) => (self.timestamp.offset, rest) = (Some(offset), after),
                None => rest = self.suffix(rest, now).unwrap_or(rest),
            }
        }
        for _ in 0..3 {
            let Some(after) = rest.strip_prefix(b" ").and_then(|text| self.suffix(skip(text, b" "), now)) else {
                break;
            };
            rest = after;
        }
        is_end(rest).then_some((self, rest))
    }

    fn half_of_day(&mut self, text: &'a [u8]) -> Option<&'a [u8]> {
        let [half @ (b'A' | b'P' | b'a' | b'p'), rest @ ..] = text.trim_ascii_start() else { return None };
        let ([b'M' | b'm', rest @ ..] | [b'.', b'M' | b'm', b'.', rest @ ..]) = rest else { return None };
        let rest = skip(rest, b",");
        // Cisco Unified Communications Manager writes `04:26:53 PM.250`.
        let (fraction_ns, rest) = rest.strip_prefix(b".").map_or((self.timestamp.fraction_ns, rest), fraction);
        let is_name = half.is_ascii_lowercase() && (rest.starts_with(b":") || Tag::parse(skip(rest, b" ")).is_some());
        if !is_end(rest) || self.timestamp.offset.is_some() || (is_name && !rest.starts_with(b": %")) {
            return None;
        }
        if self.timestamp.seconds < 13 * 3600 {
            let start = if matches!(half, b'P' | b'p') { HALF_DAY_SECONDS } else { 0 };
            self.timestamp.seconds = start + self.timestamp.seconds % HALF_DAY_SECONDS;
        }
        self.timestamp.fraction_ns = fraction_ns;
        Some(rest)
    }

    #[inline(always)]
    fn suffix(&mut self, text: &'a [u8], now: i64) -> Option<&'a [u8]> {
        match text {
            [b'1' | b'2', b'9' | b'0' | b'1', _, b'0'..=b'9', ..] if self.timestamp.year.is_none() => {
                // An IPv6 address can start with `2001:`.
                let (year, rest @ ([] | [b':'] | [b' ' | b'\t', ..] | [b':', b' ', ..])) = year(text)? else {
                    return None;
                };
                if self.is_quantity(year, rest, now) {
                    return None;
                }
                self.timestamp.year = Some(year);
                Some(rest)
            }
            // Text can start with a number such as -5 or -12.
            [b'+' | b'-', _, b' ' | b',', ..] | [b'-', b'1'..=b'9', _, b' ' | b',', ..] => {
                let seconds = self.timestamp.seconds;
                self.set_offset(
                    offset(text).filter(|(offset, _)| abbreviations::matches_arrival(seconds - offset, now))?,
                )
            }
            [b'+' | b'-', ..] => self.set_offset(offset(text)?),
            [b'(' | b'[', inner @ ..] => self.enclosed_zone(inner),
            [b'U' | b'G' | b'u' | b'g', _, _, b'-', ..]
                if utc_offset(text).is_some_and(|(offset, rest)| self.is_host([offset], rest, now)) =>
            {
                None
            }
            [b'u', b't', b'c', ..] | [b'g', b'm', b't', ..] => {
                // Directly before a tag, this is a host.
                self.set_offset(utc_offset(text).filter(|(_, rest)| Tag::parse(skip(rest, b" ")).is_none())?)
            }
            [b'A'..=b'Z', b'a'..=b'z', ..] | [b'U', b'S', b'/', ..] if abbreviations::starts_with_region(text) => {
                self.set_region(split_before(text, |byte| matches!(byte, b' ' | b'\t' | b':' | b',' | b'[')))
            }
            [b'E' | b'C' | b'M' | b'P', b'S', b'T', b'5'..=b'8', _, b'D', b'T', ..] => {
                self.set_region(text.split_at(7))
            }
            [b'A'..=b'Z', b'A'..=b'Z', ..] => match utc_offset(text) {
                Some(offset) => self.set_offset(offset),
                None => self.zone_name(text, now),
            },
            _ => None,
        }
    }

    /// Returns whether an RFC 3164 time has the minute of its arrival, but the wrong hour for each of `offsets`.
    pub(super) fn contradicts(&self, offsets: impl IntoIterator<Item = i64>, now: i64) -> bool {
        let Timestamp { year: None, seconds, .. } = self.timestamp else { return false };
        (seconds - now + DELAY_SECONDS_MAX).rem_euclid(1800) <= 2 * DELAY_SECONDS_MAX
            && !offsets.into_iter().any(|offset| abbreviations::matches_arrival(seconds - offset, now))
    }

    /// Returns whether the word before `rest` is a host, although it also names a zone with one of `offsets`.
    #[inline(never)]
    fn is_host(&self, offsets: impl IntoIterator<Item = i64>, rest: &[u8], now: i64) -> bool {
        let Some(rest) = rest.strip_prefix(b" ").filter(|_| self.contradicts(offsets, now)) else { return false };
        match word(rest.trim_ascii_start()) {
            (b":", rest) => is_mnemonic(rest),
            (next, rest) if is_hostname(next) => {
                is_alphabetic(next) && !is_mnemonic(rest) && Tag::parse(rest).is_none()
            }
            _ => !matches!(year(rest), Some((_, [] | [b' ', ..]))),
        }
    }

    /// Returns whether `number` starts a text such as `2048 bytes sent`. A wrong clock rarely has the right day.
    fn is_quantity(&self, number: i64, rest: &[u8], now: i64) -> bool {
        let year = time::date(now / DAY_SECONDS).0;
        if (number - year).abs() <= 1 {
            return false;
        }
        let (unit, rest) = word(skip(rest, b" "));
        let is_today = self.timestamp.local_seconds(year).is_some_and(|local| (local - now).abs() < DAY_SECONDS);
        is_today && is_alphabetic(unit) && !rest.starts_with(b"%") && Tag::parse(rest).is_none()
    }

    /// Reads `(CET)`, `(UTC+1)`, `[-0800]` or `[Europe/Berlin]`, after the opening bracket.
    #[inline(never)]
    fn enclosed_zone(&mut self, text: &'a [u8]) -> Option<&'a [u8]> {
        let (zone, rest) = split_before(text, |byte| matches!(byte, b')' | b']' | b' '));
        let [b')' | b']', rest @ ..] = rest else { return None };
        if let Some((offset, [])) = utc_offset(zone).or_else(|| offset(zone).filter(|_| zone.len() > 4)) {
            return self.set_offset((offset, rest));
        }
        if abbreviations::starts_with_region(zone) {
            return self.set_region((zone, rest));
        }
        let agrees = abbreviations::meanings(zone)?.any(|offset| self.timestamp.offset.is_none_or(|own| own == offset));
        (agrees && is_end(rest) && self.zone.is_empty()).then(|| {
            self.zone = zone;
            rest
        })
    }

    fn set_offset(&mut self, (offset, rest): (i64, &'a [u8])) -> Option<&'a [u8]> {
        let rest = skip(rest, b",");
        (is_end(rest) && *self.timestamp.offset.get_or_insert(offset) == offset).then_some(rest)
    }

    #[cold]
    fn set_region(&mut self, (zone, rest): (&'a [u8], &'a [u8])) -> Option<&'a [u8]> {
        if matches!(zone, b"Etc/UTC" | b"Etc/GMT") {
            return self.set_offset((0, rest));
        }
        let rest = skip(rest, b",");
        (is_end(rest) && self.zone.is_empty()).then(|| {
            self.zone = zone;
            rest
        })
    }

    /// Reads `CET+1` or `TZ-6`, of which `name` is the letters. POSIX reverses the sign, so it is not trusted.
    #[inline(never)]
    fn name_with_offset(&mut self, text: &'a [u8], name: &[u8], now: i64) -> Option<&'a [u8]> {
        let meanings = abbreviations::meanings(name);
        if (meanings.is_none() && name != b"TZ") || self.timestamp.offset.is_some() {
            return None;
        }
        let (stated, rest) = offset(&text[name.len()..])?;
        // `MSK-3` is also a host name, unless another host follows.
        let (host, after) = word(skip(rest, b" "));
        let has_host = is_hostname(host) && Tag::parse(after).or_else(|| Tag::after_other_words(after)).is_some();
        if stated < 0 && !has_host && !rest.starts_with(b": %") {
            return None;
        }
        let seconds = self.timestamp.seconds;
        let mut offsets = [stated, -stated].into_iter();
        let by_arrival = offsets.find(|offset| abbreviations::matches_arrival(seconds - offset, now));
        match meanings.into_iter().flatten().find(|offset| offset.abs() == stated.abs()).or(by_arrival) {
            Some(offset) => self.set_offset((offset, rest)),
            None => self.set_region(text.split_at(text.len() - rest.len())),
        }
    }

    /// Reads an abbreviation such as `CET`, unless it is more likely to be a host or a tag.
    fn zone_name(&mut self, text: &'a [u8], now: i64) -> Option<&'a [u8]> {
        let (name, rest) = split_before(text, |byte| !byte.is_ascii_uppercase());
        if matches!(rest, [b'+' | b'-', b'0'..=b'9', ..]) {
            return self.name_with_offset(text, name, now);
        }
        if name.len() > 5 || is_level(name) || !is_end(rest) || !self.zone.is_empty() {
            return None;
        }
        let is_certain = rest.starts_with(b": %")
            || (self.timestamp.year.is_none() && matches!(year(skip(rest, b" ")), Some((_, [b' ', ..]))));
        let is_zone = match (abbreviations::meanings(name), self.timestamp.offset) {
            (Some(mut offsets), Some(stated)) => offsets.any(|offset| offset == stated),
            (Some(mut offsets), None) => {
                is_certain
                    || (name != b"WEST"
                        && Tag::parse(skip(rest, b" ")).is_none()
                        && !self.is_host(offsets.clone(), rest, now))
                    || offsets.any(|offset| abbreviations::matches_arrival(self.timestamp.seconds - offset, now))
            }
            // Huawei appends `DST`, and does not specify whether the offset includes it.
            (None, _) if name == b"DST" => {
                self.timestamp.offset = None;
                true
            }
            (None, stated) => stated.is_none() && (is_certain || (name.ends_with(b"T") && continues_header(rest))),
        };
        is_zone.then(|| {
            self.zone = name;
            rest
        })
    }
}

/// Returns whether `rest` has a host or a tag of its own, so that the word before it is neither.
fn continues_header(rest: &[u8]) -> bool {
    let (first, rest) = word(skip(rest, b" "));
    Tag::parse(rest).is_some_and(|tag| match first {
        b":" => is_mnemonic(tag.message),
        _ => is_hostname(first) && first[0].is_ascii_alphabetic() && !tag.procid.is_empty(),
    })
}

/// Returns whether a timestamp can end before `rest`.
#[inline(always)]
fn is_end(rest: &[u8]) -> bool {
    matches!(rest, [] | [b' ' | b'\t' | b':', ..]) && !matches!(rest, [b':', b'0'..=b'9', ..])
}

/// Parses exactly `Mar 14 09:26:53`.
#[inline(always)]
fn rfc3164(text: &[u8]) -> Option<(Timestamp, &[u8])> {
    let &[a, b, c, b' ', tens @ (b' ' | b'0'..=b'3'), ones @ b'0'..=b'9', b' ', ref rest @ ..] = text else {
        return None;
    };
    let month = MONTHS.iter().position(|name| name.as_bytes()[..3] == [a | 0x20, b, c])? as i64 + 1;
    let mut timestamp = Timestamp { month, day: ((tens & 15) * 10 + (ones & 15)).into(), ..Timestamp::default() };
    let rest = timestamp.parse_clock(rest)?;
    (1..=31).contains(&timestamp.day).then_some((timestamp, rest))
}

#[inline(never)]
fn unusual(text: &[u8], now: i64) -> Option<(Timestamp, &[u8])> {
    // Cisco marks a clock that is not synchronized with `*` or `.`.
    let text = match text {
        [b'*' | b'.', rest @ ..] => rest,
        [a, b, c, b' ' | b',', rest @ ..] if WEEKDAYS.contains(&&[*a, *b, *c]) => skip(rest, b" "),
        _ => text,
    };
    rfc3164(text).or_else(|| {
        let (mut timestamp, [b' ' | b'T' | b':' | b'-' | b',', rest @ ..]) = date(text, now)? else { return None };
        let rest = clock(&mut timestamp, rest.trim_ascii_start())?;
        Some((timestamp, rest))
    })
}

/// Parses `Mar 14`, `Mar 14, 2026`, `2026 Mar 14`, `14-Mar-2026`, `2026/3/14`, `03/14/2026` and similar dates.
fn date(text: &[u8], now: i64) -> Option<(Timestamp, &[u8])> {
    let on = |year, month, day| Timestamp { year, month, day, ..Timestamp::default() };
    if !text.first()?.is_ascii_digit() {
        let (month, rest) = month_name(text)?;
        let (day, rest) = number(rest.strip_prefix(b" ")?.trim_ascii_start(), 31)?;
        let found = year(skip(rest, b",").trim_ascii_start());
        return Some((on(found.map(|(year, _)| year), month, day), found.map_or(rest, |(_, rest)| rest)));
    }
    let (first, [separator @ (b' ' | b'-' | b'/' | b'.' | b':'), rest @ ..]) =
        year(text).or_else(|| number(text, 31))?
    else {
        return None;
    };
    let numeric = number(rest, 31).filter(|_| *separator != b' ');
    let (second, rest) = numeric.or_else(|| month_name(rest))?;
    let rest = rest.strip_prefix(&[*separator])?;
    if first > 31 {
        return number(skip(rest, b" "), 31).map(|(day, rest)| (on(Some(first), second, day), rest));
    }
    let (year, rest) = year(rest)?;
    // Devices write the day or the month first. The date that is nearer to the arrival time applies.
    let month_first = numeric.filter(|_| *separator != b'.').map(|_| on(Some(year), first, second));
    let dates = month_first.into_iter().chain([on(Some(year), second, first)]);
    let distances = dates.filter_map(|date| Some((date, (date.local_seconds(year)? - now).abs())));
    Some((distances.min_by_key(|(_, distance)| *distance)?.0, rest))
}

/// Parses a time of day, also with an hour of one digit or without seconds.
fn clock<'a>(timestamp: &mut Timestamp, text: &'a [u8]) -> Option<&'a [u8]> {
    timestamp.parse_clock(text).or_else(|| {
        let (hour, rest) = number(text, 23)?;
        let (minute, rest) = number(rest.strip_prefix(b":")?, 59)?;
        let (second, rest) = rest.strip_prefix(b":").and_then(|rest| number(rest, 59)).unwrap_or((0, rest));
        let (fraction_ns, rest) = rest.strip_prefix(b".").map_or((0, rest), fraction);
        (timestamp.seconds, timestamp.fraction_ns) = (hour * 3600 + minute * 60 + second, fraction_ns);
        timestamp.offset = rest.starts_with(b"Z").then_some(0);
        Some(skip(rest, b"Z"))
    })
}

/// Parses `UTC` or `GMT`, with an optional offset.
fn utc_offset(text: &[u8]) -> Option<(i64, &[u8])> {
    let (b"UTC" | b"GMT" | b"utc" | b"gmt", rest) = text.split_first_chunk::<3>()? else { return None };
    offset(rest).or(Some((0, rest)))
}

/// Parses `+01:00`, `+0100`, `+01` or `-5:00`, if a zone can have that offset.
fn offset(text: &[u8]) -> Option<(i64, &[u8])> {
    let [sign @ (b'+' | b'-'), digits @ ..] = text else { return None };
    let found = time::offset(text).or_else(|| {
        let (hours, rest) = number(digits, 14)?;
        let (minutes, rest) = rest.strip_prefix(b":").and_then(|rest| number(rest, 59)).unwrap_or((0, rest));
        Some(((hours * 3600 + minutes * 60) * if *sign == b'-' { -1 } else { 1 }, rest))
    });
    found.filter(|(seconds, _)| seconds.abs() <= 14 * 3600 && seconds % 900 == 0)
}

fn month_name(text: &[u8]) -> Option<(i64, &[u8])> {
    let start = text.first_chunk::<3>()?.map(|letter| letter | 0x20);
    let index = MONTHS.iter().position(|name| name.as_bytes()[..3] == start)?;
    let (name, rest) = split_before(text, |byte| !byte.is_ascii_alphabetic());
    MONTHS[index].as_bytes().get(..name.len())?.eq_ignore_ascii_case(name).then_some((index as i64 + 1, rest))
}

fn year(text: &[u8]) -> Option<(i64, &[u8])> {
    let (digits, rest) = text.split_first_chunk::<4>()?;
    Some((decimal(digits).filter(|year| (1970..2200).contains(year))? as i64, rest))
}

/// Parses a number of one or two digits.
fn number(text: &[u8], max: u8) -> Option<(i64, &[u8])> {
    let (number, rest) = match text {
        [tens @ b'0'..=b'9', ones @ b'0'..=b'9', rest @ ..] => ((tens - b'0') * 10 + (ones - b'0'), rest),
        [ones @ b'0'..=b'9', rest @ ..] => (ones - b'0', rest),
        _ => return None,
    };
    (number <= max).then_some((number.into(), rest))
}

/// Parses the digits after a decimal point into nanoseconds.
fn fraction(text: &[u8]) -> (i64, &[u8]) {
    let (digits, rest) = split_before(text, |byte| !byte.is_ascii_digit());
    let digits = &digits[..digits.len().min(9)];
    (decimal(digits).unwrap_or(0) as i64 * 10_i64.pow(9 - digits.len() as u32), rest)
}
