//! Formats the results of one case for the terminal and as Markdown.

use std::fmt::Write;

use super::results::Measurement;
use super::row::{Measured, Row};

/// Formats a case for the terminal, with quartiles for every value.
pub fn for_terminal(measurement: &Measurement) -> String {
    let mut text = format!("{}\n", measurement.case);
    notes(measurement).for_each(|note| _ = writeln!(text, "  # {note}"));
    for line in lines(measurement) {
        let _ = writeln!(text, "  {}: {} {}", label(measurement, &line[0]), figure(&line[0].ours), line[0].unit);
        for row in with_baseline(line) {
            let _ = match comparison(row) {
                Some([theirs, ratio]) => writeln!(text, "    {:<28} {theirs:<24} ours is {ratio} ×", row.baseline),
                None => writeln!(text, "    {:<28} n/a", row.baseline),
            };
        }
    }
    text
}

/// Formats a case as a section of a result page. Consecutive metrics with the same baselines share a table.
pub fn for_markdown(measurement: &Measurement) -> String {
    let mut text = format!("## {}\n\nMeasured {}.\n", measurement.case, measurement.setting);
    let notes: String = notes(measurement).map(|note| format!("- {note}\n")).collect();
    if !notes.is_empty() {
        let _ = write!(text, "\n{notes}");
    }
    let mut columns = None;
    for line in lines(measurement) {
        let baselines = Vec::from_iter(with_baseline(line).map(|row| format!(" {} |", row.baseline)));
        if columns.as_ref() != Some(&baselines) {
            let rule = "---|".repeat(baselines.len());
            let _ = writeln!(text, "\n| metric | ours |{}\n|---|---|{rule}", baselines.concat());
            columns = Some(baselines);
        }
        let _ = write!(text, "| {} | {} {} |", label(measurement, &line[0]), figure(&line[0].ours), line[0].unit);
        for row in with_baseline(line) {
            let _ = match comparison(row) {
                Some([theirs, ratio]) => write!(text, " {theirs}: **{ratio} ×** |"),
                None => write!(text, " n/a |"),
            };
        }
        text.push('\n');
    }
    text
}

fn with_baseline(line: &[Row]) -> impl Iterator<Item = &Row> {
    line.iter().filter(|row| !row.baseline.is_empty())
}

/// Formats the baseline's figure, and ours divided by it.
fn comparison(row: &Row) -> Option<[String; 2]> {
    Some([figure(&row.against?.theirs), rounded(row.quotient()?)])
}

fn notes(measurement: &Measurement) -> impl Iterator<Item = String> {
    let versions = &measurement.notes.versions;
    let versions = (!versions.is_empty()).then(|| format!("Versions: {}.", versions.join(", ")));
    measurement.notes.settings.iter().cloned().chain(versions)
}

/// Groups the rows by case and metric. The rows in a group differ only in their baseline.
fn lines(measurement: &Measurement) -> impl Iterator<Item = &[Row]> {
    measurement.rows.chunk_by(|a, b| a.case == b.case && a.metric == b.metric)
}

/// Returns the row's label: the metric name, prefixed with the variant name if the row is a variant of the case.
fn label(measurement: &Measurement, row: &Row) -> String {
    if row.case == measurement.case { row.metric.clone() } else { format!("{}: {}", row.case, row.metric) }
}

/// Formats the median, followed by the quartiles if they differ from it.
fn figure(measured: &Measured) -> String {
    let [first, third] = measured.quartiles.map(rounded);
    let median = rounded(measured.median);
    if first == median && third == median { median } else { format!("{median} ({first}–{third})") }
}

/// Formats a value for Markdown, in bold if `is_bold`.
pub fn bold_if(is_bold: bool, value: f64) -> String {
    if is_bold { format!("**{}**", rounded(value)) } else { rounded(value) }
}

/// Formats a value with about three significant digits.
pub fn rounded(value: f64) -> String {
    let digits = match value {
        f64::INFINITY => return "∞".to_owned(),
        0.0 | 100.0.. => 0,
        10.0.. => 1,
        0.1.. => 2,
        0.01.. => 3,
        _ => 4,
    };
    format!("{value:.digits$}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::results::tests::measurement;

    #[test]
    fn a_case_shows_its_setting_notes_and_figures() {
        let case = measurement("a", "Monday", 123.4, &[("x", &[246.8]), ("y", &[])]);
        assert_eq!(
            for_markdown(&case),
            "## a\n\nMeasured on Monday at commit abc (Z80; load average 0 before the run).\n\n\
             - A \"flood\".\n- Versions: peer 1.0.\n\n\
             | metric | ours | x | y |\n|---|---|---|---|\n| CPU | 123 ns | 247: **0.50 ×** | n/a |\n"
        );
        let words = for_terminal(&case).split_whitespace().collect::<Vec<_>>().join(" ");
        assert_eq!(words, "a # A \"flood\". # Versions: peer 1.0. CPU: 123 ns x 247 ours is 0.50 × y n/a");
    }

    #[test]
    fn a_figure_without_a_baseline_has_no_column_for_one() {
        let case = Measurement { rows: vec![Row::alone(("", "CPU", "ns"), 5.0)], ..Measurement::default() };
        assert!(for_markdown(&case).ends_with("| metric | ours |\n|---|---|\n| CPU | 5.00 ns |\n"));
    }

    #[test]
    fn quartiles_are_shown_if_they_differ() {
        assert_eq!(figure(&Measured { median: 12.34, quartiles: [0.0046, 130.0] }), "12.3 (0.0046–130)");
    }
}
