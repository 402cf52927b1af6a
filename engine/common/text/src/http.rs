//! Helpers for HTTP header values and URLs, used by the engine's trace exporter and the gateway's bridges.

use std::time::{Duration, SystemTime};

/// Maximum delay that a server can request, so that one bad header cannot stall a client for days.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(3600);

/// Parses a `Retry-After` header, which contains either a number of seconds or a date (RFC 9110, section 10.2.3).
pub fn retry_after(value: &str) -> Option<Duration> {
    let value = value.trim();
    let until_date =
        || Some(httpdate::parse_http_date(value).ok()?.duration_since(SystemTime::now()).unwrap_or_default());
    value.parse().ok().map(Duration::from_secs).or_else(until_date).map(|delay| delay.min(RETRY_AFTER_MAX))
}

/// Removes the user name and password from a URL, so that it can be shown in messages.
pub fn without_credentials(url: &str) -> String {
    match (url.split_once("://"), url.rsplit_once('@')) {
        (Some((scheme, _)), Some((_, host))) => format!("{scheme}://{host}"),
        _ => url.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_is_seconds_or_a_date_and_at_most_an_hour() {
        for (value, seconds) in [
            (" 5", Some(5)),
            ("86400", Some(3600)),
            ("Sun, 06 Nov 1994 08:49:37 GMT", Some(0)),
            ("Fri, 31 Dec 9999 23:59:59 GMT", Some(3600)),
            ("-1", None),
            ("soon", None),
        ] {
            assert_eq!(retry_after(value), seconds.map(Duration::from_secs), "{value}");
        }
    }

    #[test]
    fn credentials_are_removed() {
        assert_eq!(without_credentials("https://user:p@ss@host/v1"), "https://host/v1");
        assert_eq!(without_credentials("http://host/v1"), "http://host/v1");
    }
}
