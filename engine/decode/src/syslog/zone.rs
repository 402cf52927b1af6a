//! Completes timestamps that have no year or no offset.

use crate::schema::shown;
use crate::time::{self, DAY_SECONDS, SECOND_NS, Timestamp};
use crate::value::{decimal, split_before};

/// The time zone of timestamps without an offset. The default is UTC.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TimeZone {
    /// Seconds east of UTC.
    standard: i64,
    /// The offset during daylight saving time, and its start and end.
    daylight: Option<(i64, Transition, Transition)>,
}

/// A local time on the first to fourth, or the last (5), given weekday of a month.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Transition {
    month: i64,
    week: i64,
    weekday: i64,
    seconds: i64,
}

impl TimeZone {
    /// Parses `UTC`, an offset such as `+05:30`, or a POSIX rule such as `CET-1CEST,M3.5.0,M10.5.0/3`.
    pub fn parse(text: &str) -> Result<Self, String> {
        match time::offset(text.as_bytes()) {
            Some((standard, [])) => Ok(Self { standard, daylight: None }),
            _ if text == "UTC" => Ok(Self::default()),
            _ if matches!(
                text.as_bytes(),
                [b'U', b'T', b'C', b'+' | b'-', ..] | [b'G', b'M', b'T', b'+' | b'-', ..]
            ) =>
            {
                let advice = "POSIX reverses its sign; write an offset such as +02:00 for a zone east of Greenwich";
                Err(format!("time zone `{}` is ambiguous, because {advice}", shown(text)))
            }
            _ => Self::posix(text.as_bytes()).ok_or_else(|| {
                format!("time zone `{}` is not UTC, an offset such as +05:30, or a POSIX TZ rule", shown(text))
            }),
        }
    }

    /// Reads the current rule from the contents of a time zone database file. It is the file's last line.
    pub fn from_tzif(file: &[u8]) -> Option<Self> {
        Self::posix(file.strip_prefix(b"TZif")?.strip_suffix(b"\n")?.rsplit(|&byte| byte == b'\n').next()?)
    }

    fn posix(text: &[u8]) -> Option<Self> {
        let (west, rest) = duration(skip_name(text)?)?;
        if rest.is_empty() {
            return Some(Self { standard: -west, daylight: None });
        }
        let rest = skip_name(rest)?;
        let (daylight_west, rest) = duration(rest).unwrap_or((west - 3600, rest));
        let (start, rest) = Transition::parse(rest)?;
        let (end, []) = Transition::parse(rest)? else { return None };
        Some(Self { standard: -west, daylight: Some((-daylight_west, start, end)) })
    }

    /// Returns nanoseconds since the epoch. Without a year, it picks the one that is nearest to `now_ns`.
    pub(crate) fn resolve(&self, timestamp: &Timestamp, now_ns: i64) -> Option<i64> {
        let now = now_ns / SECOND_NS;
        let in_year = |year| Some((year, timestamp.local_seconds(year)?));
        let (year, local) = match timestamp.year {
            Some(year) => in_year(year)?,
            None => {
                // The average length of a year can only be wrong around New Year, where the search corrects it.
                let year = 1970 + now / 31_556_952;
                let is_near = |(_, local): &(i64, i64)| (local - now).abs() < 180 * DAY_SECONDS;
                let nearest = || (year - 2..=year + 2).filter_map(in_year).min_by_key(|(_, local)| (local - now).abs());
                in_year(year).filter(is_near).or_else(nearest)?
            }
        };
        timestamp.with_fraction(local - timestamp.offset.unwrap_or_else(|| self.offset(year, local, now)))
    }

    fn offset(&self, year: i64, local: i64, now: i64) -> i64 {
        let Some((daylight, start, end)) = &self.daylight else { return self.standard };
        let (start, end) = (start.local_seconds(year), end.local_seconds(year));
        let is_daylight = if start < end { (start..end).contains(&local) } else { !(end..start).contains(&local) };
        // The last hour of daylight saving time occurs twice. The arrival time decides.
        let distance = |offset: i64| (local - offset - now).abs();
        let is_repeated = (end - (daylight - self.standard)..end).contains(&local);
        let is_second_time = is_repeated && distance(self.standard) < distance(*daylight);
        if is_daylight && !is_second_time { *daylight } else { self.standard }
    }
}

impl Transition {
    fn parse(text: &[u8]) -> Option<(Self, &[u8])> {
        let (month, rest) = number(text.strip_prefix(b",M")?, 12)?;
        let (week, rest) = number(rest.strip_prefix(b".")?, 5)?;
        let (weekday, rest) = number(rest.strip_prefix(b".")?, 6)?;
        let (seconds, rest) = rest.strip_prefix(b"/").map_or(Some((7200, rest)), duration)?;
        (month > 0 && week > 0).then_some((Self { month, week, weekday, seconds }, rest))
    }

    fn local_seconds(&self, year: i64) -> i64 {
        let first = time::days(year, self.month, 1);
        // The epoch was a Thursday.
        let day = first + (self.weekday - first - 4).rem_euclid(7) + 7 * (self.week - 1);
        let day = if day < time::days(year, self.month + 1, 1) { day } else { day - 7 };
        day * DAY_SECONDS + self.seconds
    }
}

fn skip_name(text: &[u8]) -> Option<&[u8]> {
    if text.starts_with(b"<") {
        return split_before(text, |byte| byte == b'>').1.get(1..);
    }
    let (name, rest) = split_before(text, |byte| !byte.is_ascii_alphabetic());
    (name.len() >= 3).then_some(rest)
}

/// Parses hours with an optional sign and optional minutes into seconds.
fn duration(text: &[u8]) -> Option<(i64, &[u8])> {
    let (sign, text) = match text {
        [b'-', rest @ ..] => (-1, rest),
        [b'+', rest @ ..] | rest => (1, rest),
    };
    let (hours, rest) = number(text, 167)?;
    let (minutes, rest) = rest.strip_prefix(b":").map_or(Some((0, rest)), |rest| number(rest, 59))?;
    Some((sign * (hours * 3600 + minutes * 60), rest))
}

fn number(text: &[u8], max: u64) -> Option<(i64, &[u8])> {
    let (digits, rest) = split_before(text, |byte| !byte.is_ascii_digit());
    Some((decimal(digits).filter(|number| *number <= max)? as i64, rest))
}
