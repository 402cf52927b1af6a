//! Finds the rules of a named time zone. Inputs and bridges both use this, so that they agree on every offset.
//!
//! The system's database comes first, because it is updated when a country changes its rules. The copy in the binary
//! serves hosts and containers that have none.

use std::path::Path;

use jiff::tz::{TimeZone, TimeZoneDatabase};

const ZONE_DIRECTORY: &str = "/usr/share/zoneinfo";

/// Looks up a name such as `Europe/Berlin`.
pub fn named(text: &str) -> Option<TimeZone> {
    // These directories hold the same zones. The second counts leap seconds, and Unix time does not.
    let name = text.trim_start_matches("posix/").trim_start_matches("right/");
    let bundled = TimeZoneDatabase::bundled().get(name).ok().filter(|zone| !zone.is_unknown());
    // The copy ignores case, and has the spelling of the system's file.
    let name = bundled.as_ref().and_then(TimeZone::iana_name).unwrap_or(name);
    let is_name = name.starts_with(char::is_alphabetic) && !name.contains('.');
    let file = is_name.then(|| std::fs::read(format!("{ZONE_DIRECTORY}/{name}")).ok()).flatten();
    file.and_then(|file| TimeZone::tzif(name, &file).ok()).or(bundled)
}

/// Returns the host's zone, or `None` if its definition is invalid. The C library then uses UTC.
pub fn local() -> Option<TimeZone> {
    match std::env::var("TZ").as_deref().unwrap_or("/etc/localtime").trim_start_matches(':') {
        path if path.is_empty() || path.starts_with('/') => from_file(Path::new(path)),
        name => named(name).or_else(|| TimeZone::posix(name).ok()),
    }
}

fn from_file(path: &Path) -> Option<TimeZone> {
    if let Ok(file) = std::fs::read(path) {
        return TimeZone::tzif("local", &file).ok();
    }
    // On a host without a database, the link still names the zone.
    let target = path.read_link().unwrap_or_else(|_| path.to_owned());
    target.to_str()?.rsplit_once("zoneinfo/").map_or(Some(TimeZone::UTC), |(_, name)| named(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_file_stands_for_the_zone_that_its_path_names() {
        let hours =
            |path| from_file(Path::new(path)).map(|it| it.to_offset(jiff::Timestamp::UNIX_EPOCH).seconds() / 3600);
        assert_eq!(hours("/absent/zoneinfo/Asia/Tokyo"), Some(9));
        assert_eq!(hours("/absent/localtime"), Some(0));
        assert_eq!(hours("/absent/zoneinfo/Mars/Olympus"), None);
    }
}
