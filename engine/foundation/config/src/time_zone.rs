//! Finds the rules of the time zone that an input names.

use eventstream_decode as decode;
use serde::Serialize;

/// A time zone, with the text that it was parsed from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(transparent)]
pub struct TimeZone {
    pub(crate) text: String,
    #[serde(skip)]
    pub(crate) rule: decode::TimeZone,
}

impl TimeZone {
    /// Parses `UTC`, an offset such as `+05:30` or a POSIX rule, or looks up `local` or a name such as `Europe/Berlin`.
    pub fn parse(text: &str) -> Result<Self, String> {
        let rule = match text {
            "local" => {
                decode::TimeZone::local().ok_or("the local time zone is invalid; correct TZ or /etc/localtime")?
            }
            _ => decode::TimeZone::parse(text).or_else(|error| {
                decode::TimeZone::named(text)
                    .ok_or_else(|| format!("{error}, and the time zone database has no zone of that name"))
            })?,
        };
        Ok(Self { text: text.to_owned(), rule })
    }

    /// Returns the zone as it was written.
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Returns whether both zones have the same offsets in the year after `now_ns`.
    pub fn agrees_with(&self, other: &Self, now_ns: u64) -> bool {
        self.rule.agrees_with(&other.rule, now_ns)
    }
}
