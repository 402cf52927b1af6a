//! `eventstream top`: a live terminal view of a running engine.
//!
//! ```text
//!   control socket ─► Watcher ─► Overview ─► panels   sortable tables, also of the summaries
//!                                            grid     their positions
//!                                            screen   findings, pipeline stages and the tables
//! ```

mod grid;
mod panels;
mod screen;

use std::collections::HashMap;
use std::io::{IsTerminal as _, stdout};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use crate::control_socket::ask;
use eventstream_admin::{Request, SummaryTable};
use eventstream_collect::decoding::alerts::ActiveAlert;
use eventstream_control::health::overview::{Overview, Watcher};
use eventstream_metrics::Report;
use panels::Panel;
use ratatui::Terminal;
use ratatui::backend::TestBackend;
use ratatui::crossterm::event::{self, Event, KeyCode, KeyEventKind, KeyModifiers};

/// Refresh interval.
const INTERVAL: Duration = Duration::from_secs(1);

#[derive(clap::Args)]
pub struct TopOptions {
    /// The running engine's configuration file. Required if it sets control.socket.
    #[arg(long)]
    config: Option<PathBuf>,
    /// Sample for one second, print the screen as text, and exit. Does not require a terminal.
    #[arg(long)]
    once: bool,
    /// Screen size for --once.
    #[arg(long, value_name = "COLUMNSxROWS", default_value = "120x40", value_parser = size, requires = "once")]
    size: (u16, u16),
}

fn size(text: &str) -> Result<(u16, u16), String> {
    let sides = text.split_once('x').and_then(|(columns, rows)| Some((columns.parse().ok()?, rows.parse().ok()?)));
    let fits = |(columns, rows): &(u16, u16)| (20..=500).contains(columns) && (5..=500).contains(rows);
    sides.filter(fits).ok_or_else(|| "expected COLUMNSxROWS between 20x5 and 500x500, such as 120x40".to_owned())
}

/// The engine's state at one time.
struct Snapshot {
    overview: Overview,
    panels: Vec<Panel>,
}

/// The user's current selection, sort order and scroll position.
#[derive(Default)]
struct View {
    /// The id of the selected panel. If no panel has it, the first one is selected.
    selected: String,
    /// The sort column by panel id. Other panels are in their default order.
    sorted_by: HashMap<String, usize>,
    /// Index of the first visible row in the selected panel.
    scroll: usize,
}

impl View {
    fn selected_index(&self, panels: &[Panel]) -> usize {
        panels.iter().position(|panel| panel.id == self.selected).unwrap_or(0)
    }

    /// Handles a key press. Returns false if the user quit.
    fn follow(&mut self, key: KeyCode, panels: &[Panel]) -> bool {
        let at = self.selected_index(panels);
        match key {
            KeyCode::Char('q') | KeyCode::Esc => return false,
            KeyCode::Tab | KeyCode::Right => self.select(&panels[(at + 1) % panels.len()]),
            KeyCode::BackTab | KeyCode::Left => self.select(&panels[(at + panels.len() - 1) % panels.len()]),
            KeyCode::Char('s') => {
                let Panel { id, columns, .. } = &panels[at];
                let next = self.sorted_by.remove(id).map_or(0, |column| column + 1);
                self.sorted_by.extend((next < columns.len()).then(|| (id.clone(), next)));
            }
            KeyCode::Down => self.scroll += 1,
            KeyCode::Up => self.scroll = self.scroll.saturating_sub(1),
            _ => {}
        }
        true
    }

    fn select(&mut self, panel: &Panel) {
        (self.selected, self.scroll) = (panel.id.clone(), 0);
    }
}

pub fn run(options: &TopOptions) -> Result<ExitCode, String> {
    let mut watcher = Watcher::default();
    let mut look = || -> Result<Snapshot, String> {
        let config = options.config.as_deref();
        let report: Report = ask(&Request::Status, config)?;
        // An engine with TCP disabled has no subscriptions.
        let names = ask(&Request::Subscriptions, config).ok();
        let summaries: Vec<SummaryTable> = ask(&Request::Summaries, config)?;
        let alerts: Option<Vec<ActiveAlert>> =
            report.alerts.as_ref().map(|_| ask(&Request::Alerts, config)).transpose()?;
        let overview = watcher.look(&report, names.unwrap_or_default());
        let mut panels = Vec::from_iter(alerts.as_deref().map(panels::alerts));
        panels.extend(panels::all(&overview, &summaries));
        Ok(Snapshot { panels, overview })
    };
    let first = look()?;
    if options.once {
        std::thread::sleep(INTERVAL);
        return crate::print(text_of(&look()?, options.size)).map(|()| ExitCode::SUCCESS);
    }
    if !stdout().is_terminal() {
        return Err("standard output is not a terminal; use --once to print the screen as text".to_owned());
    }
    let mut terminal = ratatui::try_init().map_err(|error| format!("cannot use this terminal: {error}"))?;
    let result = show(&mut terminal, first, look);
    ratatui::restore();
    result.map(|()| ExitCode::SUCCESS)
}

fn show(
    terminal: &mut ratatui::DefaultTerminal,
    first: Snapshot,
    mut look: impl FnMut() -> Result<Snapshot, String>,
) -> Result<(), String> {
    let failed = |error: std::io::Error| format!("terminal: {error}");
    let (mut snapshot, mut view, mut next) = (first, View::default(), Instant::now() + INTERVAL);
    loop {
        terminal.draw(|frame| screen::draw(frame, &snapshot, &mut view)).map_err(failed)?;
        if event::poll(next.saturating_duration_since(Instant::now())).map_err(failed)? {
            match event::read().map_err(failed)? {
                Event::Key(key) if key.kind == KeyEventKind::Release => {}
                Event::Key(key) if key.code == KeyCode::Char('c') && key.modifiers.contains(KeyModifiers::CONTROL) => {
                    return Ok(());
                }
                Event::Key(key) if !view.follow(key.code, &snapshot.panels) => return Ok(()),
                _ => {}
            }
        } else {
            snapshot = look()?;
            next = Instant::now() + INTERVAL;
        }
    }
}

/// Renders the screen as plain text, without colors.
fn text_of(snapshot: &Snapshot, (columns, rows): (u16, u16)) -> String {
    let Ok(mut terminal) = Terminal::new(TestBackend::new(columns, rows));
    let Ok(_) = terminal.draw(|frame| screen::draw(frame, snapshot, &mut View::default()));
    let cells = terminal.backend().buffer().content();
    let lines = cells.chunks(columns.into()).map(|line| line.iter().map(|cell| cell.symbol()).collect::<String>());
    lines.map(|line| line.trim_end().to_owned()).collect::<Vec<_>>().join("\n").trim_end().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_choose_panels_and_columns() {
        let (mut view, panels) = (View::default(), &panels::all(&Overview::default(), &[]));
        assert!(view.follow(KeyCode::Tab, panels) && view.follow(KeyCode::Down, panels));
        assert_eq!((view.selected_index(panels), view.scroll), (1, 1));
        for column in (0..panels[1].columns.len()).map(Some).chain([None]) {
            assert!(view.follow(KeyCode::Char('s'), panels));
            assert_eq!(view.sorted_by.get(&panels[1].id).copied(), column);
        }
        assert!(view.follow(KeyCode::BackTab, panels) && view.follow(KeyCode::Left, panels));
        assert_eq!((view.selected_index(panels), view.scroll), (panels.len() - 1, 0));
        assert!(!view.follow(KeyCode::Char('q'), panels) && !view.follow(KeyCode::Esc, panels));
    }

    #[test]
    fn a_size_is_two_numbers_within_limits() {
        assert_eq!(size("120x40"), Ok((120, 40)));
        for wrong in ["120", "x", "19x40", "120x4", "501x40", "-1x9"] {
            assert!(size(wrong).is_err(), "{wrong}");
        }
    }
}
