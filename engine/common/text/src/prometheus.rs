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
        let mut list = String::new();
        labels.into_iter().for_each(|(label, text)| push_label(&mut list, label, text));
        // Writing to a string cannot fail.
        let _ =
            if list.is_empty() { writeln!(self.page, " {value}") } else { writeln!(self.page, "{{{list}}} {value}") };
    }
}

/// Appends a label to a comma-separated list, and escapes its value.
pub fn push_label(list: &mut String, name: &str, value: &str) {
    list.extend([if list.is_empty() { "" } else { "," }, name, "=\""]);
    for letter in value.chars() {
        match letter {
            '\\' | '"' => list.extend(['\\', letter]),
            '\n' => list.push_str(r"\n"),
            _ => list.push(letter),
        }
    }
    list.push('"');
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
