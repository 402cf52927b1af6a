//! Serves `/metrics/summaries`: the rows of each summary's last window, and the statsd series of the last flush.
//!
//! Metric and label names come from the configuration. Text from senders appears only in label values.

use std::collections::{BTreeMap, HashMap};
use std::rc::Rc;
use std::sync::Arc;

use eventstream_collect::decoding::LastWindow;
use eventstream_collect::decoding::history::key_text;
use eventstream_record::{Cell, Role, Row, parse_time};
use eventstream_text::prometheus::Family;

type Labels = Vec<(String, String)>;
type Samples = Vec<(Rc<Labels>, f64)>;

/// Formats the rows for whose topics `may_read` returns true.
pub(crate) fn text(windows: &[Arc<LastWindow>], may_read: impl Fn(&str) -> bool) -> String {
    let mut families: BTreeMap<String, (&str, Samples)> = BTreeMap::new();
    let mut add = |name: String, help, labels: &Rc<Labels>, value| {
        families.entry(name).or_insert((help, Vec::new())).1.push((labels.clone(), value));
    };
    for window in windows {
        let is_statsd = window.aggregation.is_statsd();
        let (kind, help) = match is_statsd {
            true => ("statsd", "A value of a statsd series in the last flush."),
            false => ("summary", "A value of a summary row in the last window."),
        };
        let mut common = vec![("input".to_owned(), window.input.clone())];
        common.extend((!is_statsd).then(|| ("summary".to_owned(), window.index.to_string())));
        let common = Rc::new(common);
        let columns = window.aggregation.columns.iter().map(|column| &*column.name);
        let names = valid_names(columns, &["input", "summary", "topic", "other", "records"]);
        // Different keys can have the same text, such as the number 3 and the string "3".
        let mut seen = HashMap::<Labels, usize>::new();
        for row in window.rows.iter().filter(|row| may_read(&row.topic)) {
            let mut labels = [common.to_vec(), row_labels(window, &names, &row)].concat();
            let repeats = *seen.entry(labels.clone()).and_modify(|count| *count += 1).or_default();
            labels.extend((repeats > 0).then(|| ("_repeat".to_owned(), repeats.to_string())));
            let labels = Rc::new(labels);
            for ((column, name), cell) in window.aggregation.columns.iter().zip(&names).zip(&row.cells) {
                let value = match cell {
                    _ if column.role == Role::Key => continue,
                    Cell::Unsigned(number) => *number as f64,
                    Cell::Float(number) => *number,
                    Cell::Text(time) => parse_time(time.as_bytes()).map_or(f64::NAN, |time_ns| time_ns as f64 / 1e9),
                    Cell::Absent => continue,
                };
                // Prometheus reserves the suffixes `_count` and `_sum` for histograms and summaries.
                let name = match name.as_str() {
                    "count" => "records",
                    "sum" if is_statsd => "summed",
                    other => other,
                };
                add(format!("eventstream_{kind}_{name}"), help, &labels, value);
            }
        }
        if !seen.is_empty() || (window.rows.count() == 0 && may_read(&window.aggregation.topic)) {
            let seconds = (window.window.end_ns - window.window.start_ns) as f64 / 1e9;
            add("eventstream_window_seconds".to_owned(), "Length of the last window.", &common, seconds);
            let (help, is_partial) =
                ("1 if the last window lacks some traffic, or includes a stall.", window.window.is_partial);
            add("eventstream_window_partial".to_owned(), help, &common, u8::from(is_partial).into());
            let help = "Rows of the last window that exceed the limit of this page.";
            add("eventstream_window_rows_omitted".to_owned(), help, &common, window.rows.omitted_count as f64);
        }
    }
    let mut page = String::new();
    for (name, (help, samples)) in &families {
        let mut family = Family::new(&mut page, name, "gauge", help);
        for (labels, value) in samples {
            family.sample(labels.iter().map(|(name, text)| (name.as_str(), text.as_str())), value);
        }
    }
    page
}

/// Returns a valid and unique Prometheus name for each column.
pub(super) fn valid_names<'a>(columns: impl Iterator<Item = &'a str>, reserved: &[&str]) -> Vec<String> {
    let mut names: Vec<String> = Vec::new();
    for column in columns {
        let mut name = column.replace(|letter: char| !letter.is_ascii_alphanumeric(), "_");
        while !name.starts_with(char::is_alphabetic) || reserved.contains(&name.as_str()) || names.contains(&name) {
            name.insert_str(0, "field_");
        }
        names.push(name);
    }
    names
}

fn row_labels(window: &LastWindow, names: &[String], row: &Row) -> Labels {
    let cells = window.aggregation.columns.iter().zip(names).zip(&row.cells);
    let keys = cells.filter(|((column, _), _)| column.role == Role::Key).filter_map(|((_, name), cell)| {
        let text = key_text(cell)?;
        // To Prometheus, an empty label is the same as none.
        (!text.is_empty()).then(|| (name.clone(), text))
    });
    let other = row.is_other.then(|| ("other".to_owned(), "true".to_owned()));
    std::iter::once(("topic".to_owned(), row.topic.clone())).chain(keys).chain(other).collect()
}
