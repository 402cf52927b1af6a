//! Formats text tables for a terminal.

use eventstream_text::escape::escaped;

/// Formats rows as aligned columns. Cells are escaped, because some contain client-supplied text.
pub fn columns<const N: usize>(rows: &[[String; N]]) -> String {
    let escape = |row: &[String; N]| row.each_ref().map(|cell| escaped(cell.as_bytes()).into_owned());
    let rows: Vec<[String; N]> = rows.iter().map(escape).collect();
    let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max().unwrap_or_default();
    let widths: Vec<usize> = (0..N).map(width).collect();
    let mut out = String::new();
    for row in &rows {
        let cells = row.iter().zip(&widths).map(|(cell, width)| format!("{cell:<width$}"));
        out += cells.collect::<Vec<_>>().join("  ").trim_end();
        out.push('\n');
    }
    out
}
