//! Settings for tracing individual events.

use serde::Serialize;

use super::document::shown;
use super::limit::range;
use super::reader::Section;

/// Settings for exporting traces of sampled events to an OpenTelemetry collector, using OTLP over HTTP.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Tracing {
    /// Base URL of the collector. `None` disables tracing.
    pub endpoint: Option<String>,
    /// Maximum number of events traced per second by each worker and dispatcher.
    pub events_per_s: u32,
}

impl Default for Tracing {
    fn default() -> Self {
        Self { endpoint: None, events_per_s: 10 }
    }
}

impl Tracing {
    pub(super) fn read(s: &mut Section<'_, '_>) -> Self {
        let d = Self::default();
        Self {
            endpoint: s.optional_text("endpoint", "an address such as http://127.0.0.1:4318", endpoint),
            events_per_s: s.integer("events_per_s", range(1, 1000, "events per second"), d.events_per_s),
        }
    }
}

fn endpoint(text: &str) -> Result<String, String> {
    let address: Option<hyper::Uri> = text.parse().ok();
    let is_http = |address: &hyper::Uri| matches!(address.scheme_str(), Some("http" | "https"));
    let Some(address) = address.filter(|address| is_http(address) && address.query().is_none()) else {
        return Err(format!("value `{}` is not an address such as http://127.0.0.1:4318", shown(text)));
    };
    // Credentials in the URL would appear in the log and be sent in plaintext. The error does not echo them either.
    let has_password = address.authority().is_some_and(|authority| authority.as_str().contains('@'));
    if has_password { Err("credentials in the address are not supported".to_owned()) } else { Ok(text.to_owned()) }
}
