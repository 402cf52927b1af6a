//! Settings for tracing individual events.

use eventstream_settings::{nullable, range, settings, text};

use super::document::shown;

settings! {
    /// Settings for exporting traces of sampled events to an OpenTelemetry collector, using OTLP over HTTP.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Tracing: Default, Serialize {
        /// URL of a collector that accepts OTLP over HTTP. null turns tracing off.
        pub endpoint: Option<String> => nullable(text("an address such as http://127.0.0.1:4318", endpoint));
        /// Maximum rate of traced events for each pair of dispatcher and worker.
        pub events_per_s: u32 = 10 => range(1, 1000, "events per second");
    }
}

fn endpoint(text: &str) -> Result<String, String> {
    let address: Option<http::Uri> = text.parse().ok();
    let is_http = |address: &http::Uri| matches!(address.scheme_str(), Some("http" | "https"));
    let Some(address) = address.filter(|address| is_http(address) && address.query().is_none()) else {
        return Err(format!("value `{}` is not an address such as http://127.0.0.1:4318", shown(text)));
    };
    // Credentials in the URL would appear in the log and be sent in plaintext. The error does not echo them either.
    let has_password = address.authority().is_some_and(|authority| authority.as_str().contains('@'));
    if has_password { Err("credentials in the address are not supported".to_owned()) } else { Ok(text.to_owned()) }
}
