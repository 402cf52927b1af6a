//! Draws the screen: the headline, findings, pipeline stages and tables.

use eventstream_control::health::overview::{Overview, Stage, short};
use eventstream_metrics::{Finding, Severity};
use eventstream_text::escape::escaped;
use ratatui::Frame;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::{Color, Modifier, Style, Stylize as _};
use ratatui::text::{Line, Span, Text};
use ratatui::widgets::{Block, Paragraph, Row, Table, Wrap};

use super::panels::{Cell, Panel};
use super::{Snapshot, View, grid};

/// Maximum number of findings to show. Any others are only counted.
const FINDINGS: usize = 3;
/// Maximum width of a column other than the first, so that one long key does not hide the rest.
const COLUMN_WIDTH_MAX: usize = 40;

pub(crate) fn draw(frame: &mut Frame<'_>, Snapshot { overview, panels }: &Snapshot, view: &mut View) {
    let findings = findings(&overview.findings);
    let width = frame.area().width.max(1);
    // Long lines wrap, so compute the number of rows that each line needs.
    let height = findings.lines.iter().map(|line| (line.width() as u16).div_ceil(width).max(1)).sum();
    let stages = stages(&overview.stages);
    let parts = [
        Constraint::Length(1),
        Constraint::Length(height),
        Constraint::Length(4),
        Constraint::Min(0),
        Constraint::Length(1),
    ];
    let [head, findings_area, stages_area, tables, keys] = Layout::vertical(parts).areas(frame.area());
    frame.render_widget(headline(overview), head);
    frame.render_widget(Paragraph::new(findings).wrap(Wrap { trim: false }), findings_area);
    let columns = Layout::horizontal(vec![Constraint::Fill(1); stages.len()]).split(stages_area);
    for (text, area) in stages.into_iter().zip(columns.iter()) {
        frame.render_widget(text, *area);
    }
    let selected = view.selected_index(panels);
    let page = grid::page(panels, selected, tables);
    for (index, area) in &page {
        draw_table(frame, panels[*index].clone(), view, *index == selected, *area);
    }
    let more = if page.len() < panels.len() { format!(" ({} more)", panels.len() - page.len()) } else { String::new() };
    let help = format!("Tab: next table{more}   s: sort by next column   ↑↓: scroll   q: quit");
    frame.render_widget(Line::from(help).dim(), keys);
}

fn headline(overview: &Overview) -> Line<'static> {
    let time = match overview.state_seconds as u64 / 60 {
        0 => format!("{:.0} s", overview.state_seconds),
        minutes @ 1..60 => format!("{minutes} min"),
        minutes => format!("{} h {} min", minutes / 60, minutes % 60),
    };
    let micros = |ns: u64| ns as f64 / 1e3;
    Line::from(vec![
        Span::from(format!("{} ", overview.state)).bold(),
        Span::from(format!(
            "for {time}   {:.2} Gbit/s   in flight {}   dead letters {}   {} p50 {:.0} µs, p99 {:.0} µs",
            overview.bits_per_s / 1e9,
            overview.in_flight,
            overview.dead_letters_held,
            overview.latency_span,
            micros(overview.latency_p50_ns),
            micros(overview.latency_p99_ns),
        )),
    ])
}

fn findings(findings: &[Finding]) -> Text<'static> {
    // Findings can contain client-supplied names, so escape them.
    let safe = |text: &str| escaped(text.as_bytes()).into_owned();
    let mut lines = Vec::new();
    for finding in findings.iter().take(FINDINGS) {
        let (mark, colour) = match finding.severity {
            Severity::Problem => ("✗", Color::Red),
            Severity::Warning => ("!", Color::Yellow),
        };
        let title = Span::from(format!("{mark} {}. ", safe(&finding.title))).bold().fg(colour);
        lines.push(Line::from(vec![title, Span::from(safe(&finding.detail))]));
        if !finding.remedy.is_empty() {
            lines.push(Line::from(format!("  {}", safe(&finding.remedy))).dim());
        }
    }
    if findings.is_empty() {
        lines.push(Line::from("✓ Nothing is wrong.").bold().green());
    } else if findings.len() > FINDINGS {
        lines.push(Line::from(format!("  and {} more", findings.len() - FINDINGS)).dim());
    }
    Text::from(lines)
}

/// Formats each stage as up to four lines: its name, its rate, and its two largest losses.
fn stages(stages: &[Stage]) -> Vec<Text<'static>> {
    let last = stages.len().saturating_sub(1);
    let text = |(index, stage): (usize, &Stage)| {
        let arrow = if index == last { "" } else { " ─►" };
        let mut lines = vec![
            Line::from(format!("{}{arrow}", stage.name)).bold(),
            Line::from(format!("{} {}/s", short(stage.per_s), stage.unit)),
        ];
        let mut losses: Vec<_> = stage.losses.iter().collect();
        losses.sort_by(|one, other| other.per_s.total_cmp(&one.per_s).then(other.total.cmp(&one.total)));
        lines.extend(losses.into_iter().take(2).map(|loss| {
            let colour = if loss.is_kept { Color::Yellow } else { Color::Red };
            if loss.per_s > 0.0 {
                Line::from(format!("-{}/s {}", short(loss.per_s), loss.reason)).fg(colour)
            } else {
                Line::from(format!("-{} {}", short(loss.total as f64), loss.reason)).dim()
            }
        }));
        Text::from(lines)
    };
    stages.iter().enumerate().map(text).collect()
}

fn draw_table(frame: &mut Frame<'_>, mut panel: Panel, view: &mut View, is_selected: bool, mut area: Rect) {
    let sorted_by = view.sorted_by.get(&panel.id).copied();
    sorted_by.into_iter().for_each(|column| panel.sort_by(column));
    let Panel { title, columns, rows, .. } = panel;
    // Leave a blank line below the table, unless that would hide its only row.
    area.height -= u16::from(area.height > 3);
    let visible_rows = usize::from(area.height.saturating_sub(2));
    if is_selected {
        view.scroll = view.scroll.min(rows.len().saturating_sub(visible_rows));
    }
    let first = if is_selected { view.scroll } else { 0 };
    let head = columns.iter().enumerate().map(|(column, name)| {
        let style = if sorted_by == Some(column) { Modifier::UNDERLINED } else { Modifier::DIM };
        Span::styled(name.as_str(), Style::new().add_modifier(style))
    });
    let width = |column: usize| {
        let cells = rows.iter().map(|row| Span::raw(&row[column].text).width());
        let widest = cells.chain([columns[column].len()]).max().unwrap_or(0).min(COLUMN_WIDTH_MAX);
        // The first column holds the name, and takes the remaining width.
        if column == 0 { Constraint::Min(widest.min(16) as u16) } else { Constraint::Max(widest as u16) }
    };
    let widths: Vec<Constraint> = (0..columns.len()).map(width).collect();
    let title = Span::from(title);
    let block = Block::new().title(if is_selected { title.bold().reversed() } else { title.bold() });
    let row = |row: &Vec<Cell>| Row::new(row.iter().map(|cell| cell.text.clone()).collect::<Vec<_>>());
    let table = Table::new(rows.iter().skip(first).map(row), widths).header(Row::new(head)).block(block);
    frame.render_widget(table.column_spacing(2), area);
}
