//! Reads a gateway's metrics and readiness.

use crate::http;

pub struct StatusPort(pub u16);

impl StatusPort {
    pub fn metrics(&self) -> String {
        http::get(self.0, "/metrics").unwrap().body
    }

    pub fn metric(&self, name: &str) -> u64 {
        self.metric_of("archive", name)
    }

    pub fn metric_of(&self, bridge: &str, name: &str) -> u64 {
        let metrics = self.metrics();
        let line = metrics
            .lines()
            .find_map(|line| line.strip_prefix(&format!("eventstream_gateway_{name}{{bridge=\"{bridge}\"}} ")));
        line.and_then(|value| value.parse().ok()).unwrap_or_else(|| panic!("no {name} in {metrics}"))
    }

    /// Returns the body of `/readyz`, which explains why events are not flowing.
    pub fn readiness(&self) -> String {
        http::get(self.0, "/readyz").unwrap().body
    }
}
