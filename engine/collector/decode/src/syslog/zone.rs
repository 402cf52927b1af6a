//! Completes timestamps that have no year or no offset.
//!
//! jiff reads a zone's rules when the configuration is loaded. The data path only searches the resulting table.
//!
//! An abbreviation means what it does in the sender's zone, and otherwise what it usually does. If it has several
//! meanings, the arrival time or the sender's offset decides. An unknown one stands for the sender's zone, if that is
//! not UTC or the arrival time agrees. A zone name in a message is not looked up: without an offset, it gives a time
//! only if the sender's zone agrees with the arrival time.

use std::net::IpAddr;
use std::sync::Arc;

use eventstream_record::schema::shown;
use eventstream_record::time::{self, DAY_SECONDS, SECOND_NS};
use eventstream_record::value::Address;
use jiff::tz;

use super::timestamp::DeviceTime;
use super::{abbreviations, zone_database};

/// The time zone of timestamps without an offset. The default is UTC.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TimeZone {
    /// In ascending order. The first one has no start.
    periods: Arc<[Period]>,
}

/// The time between two changes of a zone's offset.
#[derive(Debug, PartialEq, Eq)]
struct Period {
    /// The first local time, in seconds since the epoch.
    start: i64,
    /// Seconds east of UTC.
    offset: i64,
    abbreviation: Box<[u8]>,
}

impl Default for TimeZone {
    fn default() -> Self {
        Self::fixed(0)
    }
}

impl TimeZone {
    /// Parses `UTC`, an offset such as `+05:30`, or a POSIX rule such as `CET-1CEST,M3.5.0,M10.5.0/3`.
    pub fn parse(text: &str) -> Result<Self, String> {
        match time::offset(text.as_bytes()) {
            Some((offset, [])) => Ok(Self::fixed(offset)),
            _ if text == "UTC" => Ok(Self::default()),
            _ if matches!(
                text.as_bytes(),
                [b'U', b'T', b'C', b'+' | b'-', ..] | [b'G', b'M', b'T', b'+' | b'-', ..]
            ) =>
            {
                let advice = "POSIX reverses its sign; write an offset such as +02:00 for a zone east of Greenwich";
                Err(format!("time zone `{}` is ambiguous, because {advice}", shown(text)))
            }
            _ => tz::TimeZone::posix(text).map(Self::tabulate).map_err(|_| {
                format!("time zone `{}` is not UTC, an offset such as +05:30, or a POSIX TZ rule", shown(text))
            }),
        }
    }

    /// Looks up a name such as `Europe/Berlin`.
    pub fn named(name: &str) -> Option<Self> {
        zone_database::named(name).map(Self::tabulate)
    }

    /// Returns the host's zone.
    pub fn local() -> Option<Self> {
        zone_database::local().map(Self::tabulate)
    }

    /// Returns whether both zones have the same offset on each day of the year after `now_ns`.
    pub fn agrees_with(&self, other: &Self, now_ns: u64) -> bool {
        let mut days = (0..366).map(|day| now_ns as i64 / SECOND_NS + day * DAY_SECONDS);
        days.all(|local| self.offset(local, local) == other.offset(local, local))
    }

    fn fixed(offset: i64) -> Self {
        Self { periods: [Period { start: i64::MIN, offset, abbreviation: Box::default() }].into() }
    }

    /// Lists the periods from 1970 until the last time that a record can have.
    fn tabulate(zone: tz::TimeZone) -> Self {
        let epoch = jiff::Timestamp::UNIX_EPOCH;
        let first = zone.to_offset_info(epoch);
        let (offset, abbreviation) = (first.offset().seconds().into(), first.abbreviation().as_bytes().into());
        let mut periods = vec![Period { start: i64::MIN, offset, abbreviation }];
        for change in zone.following(epoch) {
            let offset = i64::from(change.offset().seconds());
            let start = change.timestamp().as_second() + offset;
            if start > i64::MAX / SECOND_NS || periods.last().is_some_and(|last| start <= last.start) {
                break;
            }
            periods.push(Period { start, offset, abbreviation: change.abbreviation().as_bytes().into() });
        }
        Self { periods: periods.into() }
    }

    /// Returns nanoseconds since the epoch. Without a year, it picks the one that is nearest to `now`, in seconds.
    pub(super) fn resolve(&self, DeviceTime { timestamp, zone }: &DeviceTime<'_>, now: i64) -> Option<i64> {
        let in_year = |year| timestamp.local_seconds(year);
        let local = match timestamp.year {
            Some(year) => in_year(year)?,
            None => {
                // The average length of a year can only be wrong around New Year, where the search corrects it.
                let year = 1970 + now / 31_556_952;
                let is_near = |local: &i64| (local - now).abs() < 180 * DAY_SECONDS;
                let nearest = || {
                    // The nearest February 29 can be two years ahead, and the previous one eight years ago.
                    let dates = (year - 8..=year + 1).rev().filter_map(in_year);
                    let plausible = dates.filter(|local| local - now <= 183 * DAY_SECONDS);
                    plausible.take(2).min_by_key(|local| (local - now).abs())
                };
                in_year(year).filter(is_near).or_else(nearest)?
            }
        };
        let offset = match timestamp.offset {
            Some(offset) => offset,
            None if zone.is_empty() => self.offset(local, now),
            None => self.named_offset(zone, local, now)?,
        };
        timestamp.with_fraction(local - offset)
    }

    /// Returns the offset that a sender in this zone means by `name`, or `None` if that would be a guess.
    #[inline(never)]
    fn named_offset(&self, name: &[u8], local: i64, now: i64) -> Option<i64> {
        let mut recent = self.periods_until(local).iter().rev().take(2);
        if let Some(period) = recent.find(|period| period.abbreviation.eq_ignore_ascii_case(name)) {
            return Some(period.offset);
        }
        let own = self.offset(local, now);
        let matches_arrival = |offset: &i64| abbreviations::matches_arrival(local - offset, now);
        match abbreviations::meanings_in_any_case(name) {
            Some(mut offsets) if offsets.len() == 1 => {
                abbreviations::rare_meaning(name, local, now).or_else(|| offsets.next())
            }
            Some(mut offsets) => {
                offsets.clone().find(matches_arrival).or_else(|| offsets.find(|offset| *offset == own))
            }
            // `Asia/Tokyo` or `TZ-6` can contradict the configured zone.
            None if name.iter().any(|byte| matches!(byte, b'/' | b'0'..=b'9')) => Some(own).filter(matches_arrival),
            // Operators can give a device's zone any name.
            None => Some(own).filter(|own| *own != 0 || self.periods.len() > 1 || matches_arrival(own)),
        }
    }

    fn offset(&self, local: i64, now: i64) -> i64 {
        let [.., previous, period] = self.periods_until(local) else { return self.periods[0].offset };
        // The hour after the clocks go back occurs twice. The arrival time decides.
        let is_repeated = local < period.start + previous.offset - period.offset;
        let distance = |period: &Period| (local - period.offset - now).abs();
        if is_repeated && distance(previous) <= distance(period) { previous.offset } else { period.offset }
    }

    #[inline(always)]
    fn periods_until(&self, local: i64) -> &[Period] {
        &self.periods[..=self.periods[1..].partition_point(|period| period.start <= local)]
    }
}

/// The time zone of each sender.
#[derive(Debug)]
pub(crate) struct SenderZones {
    /// The zone of the addresses before the first range.
    default: TimeZone,
    /// The first address of each range, in ascending order, and its zone.
    ranges: Vec<(u128, TimeZone)>,
}

impl SenderZones {
    /// Divides the addresses among `networks`, which are addresses with a prefix length. The longest prefix applies.
    pub(crate) fn new(default: &TimeZone, networks: &[(IpAddr, u8, TimeZone)]) -> Self {
        let mut spans = Vec::new();
        for (address, prefix_bits, zone) in networks {
            let bits = u32::from(*prefix_bits) + if address.is_ipv4() { 96 } else { 0 };
            let (address, host_mask) = (Address::from(*address).0, u128::MAX.checked_shr(bits).unwrap_or(0));
            spans.push((address & !host_mask, address | host_mask, zone));
        }
        if !spans.is_empty() {
            // An IPv6 network such as `::/0` does not include IPv4 senders.
            let [first, last] = [0_u8, 255].map(|byte| Address::from(IpAddr::from([byte; 4])).0);
            spans.push((first, last, default));
        }
        spans.sort_by_key(|(first, last, _)| last - first);
        let zone =
            |address| spans.iter().find(|span| (span.0..=span.1).contains(&address)).map_or(default, |span| span.2);
        let starts = spans.iter().flat_map(|(first, last, _)| [*first, last.saturating_add(1)]);
        let mut ranges: Vec<_> = starts.map(|start| (start, zone(start).clone())).collect();
        ranges.sort_by_key(|(start, _)| *start);
        Self { default: default.clone(), ranges }
    }

    #[inline(always)]
    pub(super) fn of(&self, sender: Address) -> &TimeZone {
        let count = self.ranges.partition_point(|(start, _)| *start <= sender.0);
        self.ranges[..count].last().map_or(&self.default, |(_, zone)| zone)
    }
}
