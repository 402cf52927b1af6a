//! Parses sizes and durations with units, such as `10GiB` and `7d`. Error messages never include the input.

use std::time::Duration;

/// The unit of a setting that is given as a plain number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unit {
    Bytes,
    Seconds,
    Millis,
    Micros,
}

impl Unit {
    /// Returns the unit for a key suffix such as `ms`.
    pub fn named(name: &str) -> Option<Self> {
        match name {
            "bytes" => Some(Self::Bytes),
            "seconds" => Some(Self::Seconds),
            "ms" => Some(Self::Millis),
            "us" => Some(Self::Micros),
            _ => None,
        }
    }

    /// Parses a number with a unit, and converts it to this unit.
    pub fn parse(self, text: &str) -> Result<u64, String> {
        let (unit_ns, name) = match self {
            Self::Bytes => return size(text),
            Self::Seconds => (1_000_000_000, "seconds"),
            Self::Millis => (1_000_000, "milliseconds"),
            Self::Micros => (1_000, "microseconds"),
        };
        let ns = duration(text)?.as_nanos();
        // Do not round, because the result could be 0, which disables many settings.
        if !ns.is_multiple_of(unit_ns) {
            return Err(format!("the duration must be a whole number of {name}"));
        }
        u64::try_from(ns / unit_ns).map_err(|_| "the duration is too long".to_owned())
    }
}

/// Parses a whole number without a unit, such as `1_000`.
pub fn plain(text: &str) -> Option<u64> {
    text.trim().replace('_', "").parse().ok()
}

/// Parses a duration such as `250ms`, `1.5h` or `1h30m`.
pub fn duration(text: &str) -> Result<Duration, String> {
    // `humantime` parses `5M` as five months, but the user may mean minutes.
    let parsed = humantime::parse_duration(text).ok().filter(|_| !text.contains('M'));
    parsed
        .ok_or_else(|| "write a duration with a unit (us, ms, s, m, h, d or w), such as 250ms, 7d or 1h30m".to_owned())
}

/// Parses a size such as `10GiB`, `1.5 MB` or `64Ki`, and rounds it down to whole bytes.
fn size(text: &str) -> Result<u64, String> {
    const PREFIXES: [&str; 5] = ["k", "m", "g", "t", "p"];
    let invalid = || "write a size with kB, MB, GB, TB or KiB, MiB, GiB, TiB, such as 64KiB or 1.5GB".to_owned();
    let text = text.trim();
    let (number, unit) = text.split_at(text.find(|c: char| c.is_ascii_alphabetic()).ok_or_else(invalid)?);
    let lower = unit.to_ascii_lowercase();
    let prefix = (1..).zip(PREFIXES).find_map(|(power, prefix)| Some((power, lower.strip_prefix(prefix)?)));
    let factor: u128 = match prefix {
        None if unit == "B" => 1,
        Some((power, "i" | "ib")) => 1024u128.pow(power),
        // `Mb` means megabits.
        Some((power, "b")) if unit.ends_with('B') || unit == lower => 1000u128.pow(power),
        Some((_, "")) => {
            let prefix = unit.to_ascii_uppercase();
            return Err(format!(
                "the unit is ambiguous: write {prefix}iB (powers of 1024) or {prefix}B (powers of 1000)"
            ));
        }
        _ => return Err(invalid()),
    };
    let number = number.trim_end();
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let digits = plain(&format!("{whole}{fraction}")).filter(|_| fraction.bytes().all(|byte| byte.is_ascii_digit()));
    let scale = u32::try_from(fraction.len()).ok().and_then(|places| 10u128.checked_pow(places));
    let (digits, scale) = digits.zip(scale).ok_or_else(invalid)?;
    u64::try_from(u128::from(digits) * factor / scale).map_err(|_| "the size is too large".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_decimal_or_binary_and_never_guessed() {
        for (text, bytes) in [
            ("512B", 512),
            ("10GiB", 10 << 30),
            ("10 GB", 10_000_000_000),
            ("1.5MiB", 3 << 19),
            ("64Ki", 65_536),
            ("2kb", 2000),
            ("1_000kB", 1_000_000),
            ("0.1KiB", 102),
        ] {
            assert_eq!(Unit::Bytes.parse(text), Ok(bytes), "{text}");
        }
        for text in ["", "GiB", "-1kB", "1,5GB", "1.2.3MB", "10Gb", "5b", "7d", "1e3kB", "99999999PiB"] {
            assert!(Unit::Bytes.parse(text).is_err(), "{text}");
        }
        assert!(Unit::Bytes.parse("10G").unwrap_err().contains("GiB (powers of 1024) or GB"));
    }

    #[test]
    fn durations_convert_exactly() {
        for (text, ms) in [("7d", 604_800_000), ("1h30m", 5_400_000), ("1.5s", 1500), ("2 min", 120_000), ("0s", 0)] {
            assert_eq!(Unit::Millis.parse(text), Ok(ms), "{text}");
        }
        assert_eq!(Unit::Micros.parse("1ms"), Ok(1000));
        for text in ["", "500us", "5M", "-1s", "1,5s", "1GiB", "1h30", "99999999999999999999d"] {
            assert!(Unit::Millis.parse(text).is_err(), "{text}");
        }
    }
}
