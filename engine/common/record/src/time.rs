//! Calendar arithmetic and timestamp parsing, without allocation.

use crate::value::{Value, decimal, split_before};

pub const SECOND_NS: i64 = 1_000_000_000;
pub const DAY_SECONDS: i64 = 86_400;

/// Days in 400 years, after which the calendar repeats.
const ERA_DAYS: i64 = 146_097;
/// Days from 1 March of the year 0 to the Unix epoch. Years that start in March have their leap day last.
const EPOCH_DAYS: i64 = 719_468;

/// Returns the days since the Unix epoch. Month 13 is January of the next year.
#[inline]
pub(crate) fn days(year: i64, month: i64, day: i64) -> i64 {
    let (year, month) = if month > 2 { (year, month - 3) } else { (year - 1, month + 9) };
    let leap_days = year.div_euclid(4) - year.div_euclid(100) + year.div_euclid(400);
    year * 365 + leap_days + (153 * month + 2) / 5 + day - 1 - EPOCH_DAYS
}

/// Returns the year, month and day of a day since the Unix epoch.
pub fn date(days: i64) -> (i64, i64, i64) {
    let (era, day) = ((days + EPOCH_DAYS).div_euclid(ERA_DAYS), (days + EPOCH_DAYS).rem_euclid(ERA_DAYS));
    let year = (day - day / 1460 + day / 36_524 - day / 146_096) / 365;
    let day = day - (365 * year + year / 4 - year / 100);
    let month = (5 * day + 2) / 153;
    (era * 400 + year + i64::from(month >= 10), (month + 2) % 12 + 1, day - (153 * month + 2) / 5 + 1)
}

/// A timestamp as it was written.
#[derive(Clone, Copy, Debug, Default)]
pub struct Timestamp {
    pub year: Option<i64>,
    pub month: i64,
    pub day: i64,
    /// Seconds since midnight.
    pub seconds: i64,
    pub fraction_ns: i64,
    /// Seconds east of UTC.
    pub offset: Option<i64>,
}

impl Timestamp {
    /// Parses `2026-03-14T09:26:53.5+01:00`, also with a space for the `T` or without an offset. Returns the rest too.
    #[inline(always)]
    pub fn parse(text: &[u8]) -> Option<(Self, &[u8])> {
        let &[a, b, c, d, b'-', e, f, b'-', g, h, b'T' | b't' | b' ', ref rest @ ..] = text else { return None };
        Self::on_date([a, b, c, d, e, f, g, h], rest)
    }

    /// Parses `clock` as a time on the date whose digits are `YYYYMMDD`. Returns the rest too.
    pub(crate) fn on_date([a, b, c, d, e, f, g, h]: [u8; 8], clock: &[u8]) -> Option<(Self, &[u8])> {
        let year = Some(pair(a, b)? * 100 + pair(c, d)?);
        let mut timestamp = Self { year, month: pair(e, f)?, day: pair(g, h)?, ..Self::default() };
        let rest = timestamp.parse_clock(clock)?;
        Some((timestamp, rest))
    }

    /// Parses `09:26:53` with an optional fraction and offset, and returns the rest.
    #[inline(always)]
    pub fn parse_clock<'a>(&mut self, text: &'a [u8]) -> Option<&'a [u8]> {
        let [a, b, b':', c, d, b':', e, f, rest @ ..] = text else { return None };
        let (hour, minute, second) = (pair(*a, *b)?, pair(*c, *d)?, pair(*e, *f)?);
        if hour > 23 || minute > 59 || second > 60 {
            return None;
        }
        // Unix time has no leap seconds.
        self.seconds = hour * 3600 + minute * 60 + second.min(59);
        let after;
        (self.fraction_ns, self.offset, after) =
            if rest.starts_with(b" ") { (0, None, rest) } else { fraction_and_offset(rest)? };
        Some(after)
    }

    /// Returns the seconds since the epoch, ignoring the offset, or `None` if the date does not exist in `year`.
    #[inline]
    pub fn local_seconds(&self, year: i64) -> Option<i64> {
        let day = days(year, self.month, self.day);
        let exists = (1..=12).contains(&self.month) && self.day >= 1;
        (exists && (self.day <= 28 || day < days(year, self.month + 1, 1))).then_some(day * DAY_SECONDS + self.seconds)
    }

    #[inline]
    pub fn with_fraction(&self, seconds: i64) -> Option<i64> {
        seconds.checked_mul(SECOND_NS)?.checked_add(self.fraction_ns)
    }
}

/// Parses the optional parts of a time of day, and returns the rest too.
#[inline]
fn fraction_and_offset(mut text: &[u8]) -> Option<(i64, Option<i64>, &[u8])> {
    let mut fraction_ns = 0;
    // ISO 8601 allows a comma, and H3C puts a colon before the milliseconds.
    if let [b'.', ..] | [b',', b'0'..=b'9', ..] | [b':', b'0'..=b'9', b'0'..=b'9', b'0'..=b'9', b' ', ..] = text {
        let digits;
        (digits, text) = split_before(&text[1..], |byte| !byte.is_ascii_digit());
        let digits = &digits[..digits.len().min(9)];
        fraction_ns = decimal(digits)? as i64 * 10_i64.pow(9 - digits.len() as u32);
    }
    Some(match text {
        [b'Z' | b'z', rest @ ..] => (fraction_ns, Some(0), rest),
        _ => offset(text).map_or((fraction_ns, None, text), |(offset, rest)| (fraction_ns, Some(offset), rest)),
    })
}

/// Parses a complete RFC 3339 time into nanoseconds since the epoch.
pub fn rfc3339(text: &[u8]) -> Option<i64> {
    let (timestamp, []) = Timestamp::parse(text)? else { return None };
    timestamp.with_fraction(timestamp.local_seconds(timestamp.year?)? - timestamp.offset?)
}

/// Parses a time in any spelling that the commands or the web page print: RFC 3339, or its start up to the day, the minute
/// or the second. Without a zone, it is in UTC.
pub fn printed(text: &[u8]) -> Option<i64> {
    let (mut text, mut padded) = (text.strip_suffix(b" UTC").unwrap_or(text), *b"0000-00-00 00:00:00");
    if matches!(text.len(), 10 | 16) {
        padded[..text.len()].copy_from_slice(text);
        text = &padded;
    }
    let (timestamp, []) = Timestamp::parse(text)? else { return None };
    timestamp.with_fraction(timestamp.local_seconds(timestamp.year?)? - timestamp.offset.unwrap_or(0))
}

/// Parses `+01:00` or `+0100` into seconds east of UTC, and returns the rest too.
pub fn offset(text: &[u8]) -> Option<(i64, &[u8])> {
    let ([sign @ (b'+' | b'-'), a, b, b':', c, d, rest @ ..] | [sign @ (b'+' | b'-'), a, b, c, d, rest @ ..]) = text
    else {
        return None;
    };
    let seconds = pair(*a, *b).filter(|hour| *hour < 24)? * 3600 + pair(*c, *d).filter(|minute| *minute < 60)? * 60;
    Some((if *sign == b'-' { -seconds } else { seconds }, rest))
}

#[inline(always)]
fn pair(tens: u8, ones: u8) -> Option<i64> {
    (tens.is_ascii_digit() && ones.is_ascii_digit()).then(|| i64::from((tens - b'0') * 10 + (ones - b'0')))
}

impl Value<'_> {
    #[inline]
    pub fn as_time(self) -> Option<i64> {
        match self {
            Self::Time(time_ns) => Some(time_ns),
            Self::Text(text) => rfc3339(text),
            _ => None,
        }
    }
}
