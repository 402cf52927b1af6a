//! Parses and prints times in RFC 3339. Internally, times are nanoseconds since the UNIX epoch.

use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use time::macros::format_description;

/// Parses an RFC 3339 time with any UTC offset, or whole seconds since the UNIX epoch.
pub(crate) fn parse(text: &str) -> Result<u64, String> {
    // The crate accepts any character between the date and the time.
    let has_separator = matches!(text.as_bytes().get(10), Some(b'T' | b't' | b' '));
    let time = OffsetDateTime::parse(text, &Rfc3339).ok().filter(|_| has_separator);
    let time_ns = time
        .map(OffsetDateTime::unix_timestamp_nanos)
        .or_else(|| Some(i128::from(text.parse::<u64>().ok()?) * 1_000_000_000));
    let time_ns = time_ns.ok_or_else(|| {
        format!("`{text}` is not a time; write it as 2026-11-24T10:30:00Z, with an offset such as +01:00 in place of the Z, or as seconds since 1970")
    })?;
    time_ns.try_into().map_err(|_| format!("`{text}` is out of range: times must be between the years 1970 and 2554"))
}

/// Formats a time in UTC, to the millisecond. Returns `-` for 0, which means no time.
pub(crate) fn shown(time_ns: u64) -> String {
    let format = format_description!("[year]-[month]-[day]T[hour]:[minute]:[second].[subsecond digits:3]Z");
    let time = OffsetDateTime::from_unix_timestamp_nanos(time_ns.into()).ok().filter(|_| time_ns > 0);
    time.and_then(|time| time.format(format).ok()).unwrap_or_else(|| "-".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_read_back() {
        for (text, seconds) in [
            ("1970-01-01T00:00:00.000Z", 0),
            ("2000-02-29T12:00:01.000Z", 951_825_601),
            ("2026-11-24T10:30:00.000Z", 1_795_516_200),
            ("2100-03-01T00:00:00.000Z", 4_107_542_400),
        ] {
            assert_eq!(parse(text), Ok(seconds * 1_000_000_000), "{text}");
            assert_eq!(shown(seconds * 1_000_000_000), if seconds == 0 { "-" } else { text });
        }
        assert_eq!(parse("1970-01-01T00:00:00.25Z"), Ok(250_000_000));
        assert_eq!(parse("7"), Ok(7_000_000_000));
        for refused in ["", "now", "2026-02-29T00:00:00Z", "2026-11-24", "2026-11-24T24:00:00Z", "2026-11-24T1:00:00Z"]
        {
            assert!(parse(refused).is_err(), "{refused}");
        }
    }

    #[test]
    fn utc_offsets_are_applied() {
        for text in ["2026-11-24T11:30:00+01:00", "2026-11-24T05:00:00-05:30", "2026-11-24t10:30:00z"] {
            assert_eq!(parse(text), parse("2026-11-24T10:30:00Z"), "{text}");
        }
        assert!(parse("2026-11-24X10:30:00Z").is_err());
        assert!(parse("2026-11-24T10:30:00").unwrap_err().contains("with an offset"));
        for text in ["1970-01-01T00:30:00+01:00", "2555-01-01T00:00:00Z", "18446744074"] {
            assert!(parse(text).unwrap_err().contains("out of range"), "{text}");
        }
    }
}
