//! Writes metrics in the Prometheus text format, version 0.0.4.

use std::fmt::{Display, Write as _};

/// Appends one metric family to a page. A family without samples is omitted.
pub struct Family<'a> {
    page: &'a mut String,
    name: &'a str,
    /// The `HELP` and `TYPE` lines, which are written with the first sample.
    header: Option<String>,
}

impl<'a> Family<'a> {
    /// Starts a metric family. `kind` is the metric type, such as `counter` or `gauge`.
    pub fn new(page: &'a mut String, name: &'a str, kind: &str, help: &str) -> Self {
        Self { page, name, header: Some(format!("# HELP {name} {help}\n# TYPE {name} {kind}\n")) }
    }

    /// Appends a sample. `labels` are (name, value) pairs, and the values are escaped.
    pub fn sample<'l>(&mut self, labels: impl IntoIterator<Item = (&'l str, &'l str)>, value: impl Display) {
        self.page.extend(self.header.take());
        self.page.push_str(self.name);
        let mut separator = '{';
        for (label, text) in labels {
            let escaped = text.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n");
            // Writing to a string cannot fail.
            let _ = write!(self.page, "{separator}{label}=\"{escaped}\"");
            separator = ',';
        }
        let _ = writeln!(self.page, "{} {value}", if separator == ',' { "}" } else { "" });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_family_has_one_header_and_escaped_labels() {
        let mut page = String::new();
        Family::new(&mut page, "empty", "gauge", "No samples.");
        let mut family = Family::new(&mut page, "m_total", "counter", "Help.");
        family.sample([], 1);
        family.sample([("a", "x\"\\\n"), ("b", "")], 2.5);
        let expected =
            "# HELP m_total Help.\n# TYPE m_total counter\nm_total 1\nm_total{a=\"x\\\"\\\\\\n\",b=\"\"} 2.5\n";
        assert_eq!(page, expected);
    }
}
