//! Reads times from fields, and formats them in a time zone.

use eventstream_record::{Field, parse_time};
use foldhash::HashMap;
use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;

use crate::template::TimeFormat;

const SECOND_NS: i64 = 1_000_000_000;
const BILLION: i128 = 1_000_000_000;
/// Number of formatted times at which a cache is cleared. Each sender with a wrong clock needs one entry per second.
const CACHED_MAX: usize = 4096;
/// The length of `2026-03-14T09:26:53`.
const SECONDS_END: usize = 19;

/// Reads RFC 3339, a date and time in `zone`, or a Unix time in seconds, milliseconds, microseconds or nanoseconds.
pub fn read_time(field: Field<'_>, zone: &TimeZone) -> Option<i64> {
    let (Field::Text(bytes) | Field::Number(bytes)) = field else { return None };
    parse_time(bytes).or_else(|| {
        let text = str::from_utf8(bytes).ok()?;
        if text.as_bytes().get(4) == Some(&b'-') {
            let exact = text.parse::<Timestamp>().ok();
            let time = exact.or_else(|| zone.to_timestamp(text.parse().ok()?).ok())?;
            return time.as_nanosecond().try_into().ok();
        }
        let billionths = billionths(text)?;
        // Each unit covers the years from 1973 on.
        let limits = [(SECOND_NS, 10_i128.pow(11)), (1_000_000, 10_i128.pow(14)), (1000, 10_i128.pow(17))];
        let unit_ns = limits.iter().find(|(_, limit)| billionths < limit * BILLION).map_or(1, |(unit_ns, _)| *unit_ns);
        (billionths.checked_mul(unit_ns.into())? / BILLION).try_into().ok()
    })
}

/// Reads a decimal number such as `1.5` or `1.5E9`, multiplied by 10⁹. A float would change the last digits.
fn billionths(text: &str) -> Option<i128> {
    let (number, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
    let number = number.strip_prefix('+').unwrap_or(number);
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let digits = whole.bytes().chain(fraction.bytes());
    if whole.is_empty() || !digits.clone().all(|digit| digit.is_ascii_digit()) {
        return None;
    }
    let count = (whole.len() + 9).checked_add_signed(exponent.parse::<i8>().ok()?.into())?;
    let mut digits = digits.chain(std::iter::repeat(b'0')).take(count);
    digits.try_fold(0_i128, |sum, digit| sum.checked_mul(10)?.checked_add((digit - b'0').into()))
}

/// Formats times. Formatting is slow, so the text of each second is cached.
pub struct Clock {
    format: TimeFormat,
    zone: TimeZone,
    /// The smallest difference between two times that the cached text shows.
    resolution_ns: i64,
    cache: HashMap<i64, String>,
}

impl Clock {
    pub fn new(format: TimeFormat, zone: TimeZone) -> Self {
        let mut clock = Self { format, zone, resolution_ns: 1, cache: HashMap::default() };
        let [whole, later] = [0, SECOND_NS - 1].map(|time_ns| clock.cached(time_ns).to_owned());
        if whole == later {
            clock.resolution_ns = SECOND_NS;
        }
        clock.cache.clear();
        clock
    }

    pub fn is_numeric(&self) -> bool {
        matches!(self.format, TimeFormat::Unix { .. })
    }

    pub fn write(&mut self, time_ns: i64, out: &mut Vec<u8>) {
        match self.format {
            TimeFormat::Unix { unit_ns } => {
                out.extend_from_slice(itoa::Buffer::new().format(time_ns.div_euclid(unit_ns)).as_bytes());
            }
            TimeFormat::Pattern(_) => out.extend_from_slice(self.cached(time_ns).as_bytes()),
            TimeFormat::Rfc3339 => {
                let (seconds, offset) = self.rfc3339_parts(time_ns);
                out.extend_from_slice(seconds);
                // The leading 1 provides the zeros, and is then replaced.
                let point = out.len();
                let microseconds = 1_000_000 + time_ns.rem_euclid(SECOND_NS) / 1000;
                out.extend_from_slice(itoa::Buffer::new().format(microseconds).as_bytes());
                out[point] = b'.';
                out.extend_from_slice(offset);
            }
        }
    }

    /// Returns an RFC 3339 time up to its seconds, and its offset. The clock must have that format.
    pub fn rfc3339_parts(&mut self, time_ns: i64) -> (&[u8], &[u8]) {
        self.cached(time_ns).as_bytes().split_at_checked(SECONDS_END).unwrap_or_default()
    }

    /// Returns the zone's offset at a local time. In the hour that is repeated when daylight saving ends, the instant
    /// nearest to `near_ns` applies, and `near_ns` itself if the date does not exist. The format must be RFC 3339.
    pub fn offset_at(&mut self, [year, month, day, hour, minute]: [u32; 5], near_ns: i64) -> &[u8] {
        let local = DateTime::new(year as i16, month as i8, day as i8, hour as i8, minute as i8, 0, 0).ok();
        let instants = local.map(|local| self.zone.to_ambiguous_timestamp(local));
        let instants = instants.into_iter().flat_map(|time| [time.earlier(), time.later()]).flatten();
        let times_ns = instants.filter_map(|time| i64::try_from(time.as_nanosecond()).ok());
        self.rfc3339_parts(times_ns.min_by_key(|time_ns| time_ns.abs_diff(near_ns)).unwrap_or(near_ns)).1
    }

    fn cached(&mut self, time_ns: i64) -> &str {
        if self.cache.len() >= CACHED_MAX {
            self.cache.clear();
        }
        let pattern = if let TimeFormat::Pattern(pattern) = &self.format { pattern } else { "%Y-%m-%dT%H:%M:%S%:z" };
        self.cache.entry(time_ns.div_euclid(self.resolution_ns)).or_insert_with(|| {
            let time =
                Timestamp::from_nanosecond(time_ns.into()).unwrap_or_default().to_zoned_datetime(self.zone.clone());
            // The pattern was checked when the configuration was loaded.
            jiff::fmt::strtime::format(pattern, &time).unwrap_or_default()
        })
    }
}
