//! Finds the rules of the time zone that an input names.

use eventstream_decode as decode;
use serde::Serialize;

const ZONE_DIRECTORY: &str = "/usr/share/zoneinfo";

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
            "local" => local().ok_or("the local time zone is invalid; correct TZ or /etc/localtime")?,
            _ => decode::TimeZone::parse(text).or_else(|error| {
                named(text).ok_or_else(|| format!("{error}, and the time zone database has no zone of that name"))
            })?,
        };
        Ok(Self { text: text.to_owned(), rule })
    }

    /// Returns the zone as it was written.
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Returns whether both zones have the same offsets in the year after `now_ns`.
    #[doc(hidden)]
    pub fn agrees_with(&self, other: &Self, now_ns: u64) -> bool {
        self.rule.agrees_with(&other.rule, now_ns)
    }
}

fn named(text: &str) -> Option<decode::TimeZone> {
    let is_name = text.starts_with(char::is_alphabetic) && !text.contains('.');
    // These directories hold the same zones. The second counts leap seconds, and Unix time does not.
    let name = text.trim_start_matches("posix/").trim_start_matches("right/");
    let file = is_name.then(|| std::fs::read(format!("{ZONE_DIRECTORY}/{name}")).ok()).flatten();
    file.and_then(|file| decode::TimeZone::from_tzif(&file)).or_else(|| decode::TimeZone::bundled(name))
}

/// Returns the zone that the C library would use.
fn local() -> Option<decode::TimeZone> {
    match std::env::var("TZ").as_deref().unwrap_or("/etc/localtime").trim_start_matches(':') {
        path if path.is_empty() || path.starts_with('/') => {
            std::fs::read(path).map_or(Some(decode::TimeZone::default()), |file| decode::TimeZone::from_tzif(&file))
        }
        name => named(name).or_else(|| decode::TimeZone::posix(name)),
    }
}
