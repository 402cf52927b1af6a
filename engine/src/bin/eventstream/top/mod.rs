//! `eventstream top`: a live terminal view of a running engine.
//!
//! ```text
//!   control socket ─► Watcher ─► Overview ─► panels   sortable tables
//!                                       └──► screen   findings, pipeline stages and the tables
//! ```

mod panels;
mod screen;

use std::io::{IsTerminal as _, stdout};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use eventstream::admin::{Overview, Request, Watcher};
use eventstream::metrics::Report;
use ratatui::Terminal;
use ratatui::backend::TestBackend;
use ratatui::crossterm::event::{self, Event, KeyCode, KeyEventKind, KeyModifiers};

use panels::PanelKind;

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

/// The user's current selection, sort order and scroll position.
#[derive(Default)]
struct View {
    selected: PanelKind,
    /// The sort column of each panel, in the order of [`PanelKind::ALL`]. `None` selects the default order.
    sorted_by: [Option<usize>; PanelKind::ALL.len()],
    /// Index of the first visible row in the selected panel.
    scroll: usize,
}

impl View {
    /// Handles a key press. Returns false if the user quit.
    fn follow(&mut self, key: KeyCode) -> bool {
        let at = self.selected as usize;
        match key {
            KeyCode::Char('q') | KeyCode::Esc => return false,
            KeyCode::Tab | KeyCode::Right => self.select(at + 1),
            KeyCode::BackTab | KeyCode::Left => self.select(at + PanelKind::ALL.len() - 1),
            KeyCode::Char('s') => {
                let next = self.sorted_by[at].map_or(0, |column| column + 1);
                self.sorted_by[at] = (next < self.selected.columns().len()).then_some(next);
            }
            KeyCode::Down => self.scroll += 1,
            KeyCode::Up => self.scroll = self.scroll.saturating_sub(1),
            _ => {}
        }
        true
    }

    fn select(&mut self, at: usize) {
        self.selected = PanelKind::ALL[at % PanelKind::ALL.len()];
        self.scroll = 0;
    }
}

pub fn run(options: &TopOptions) -> Result<ExitCode, String> {
    let mut watcher = Watcher::default();
    let mut look = || -> Result<Overview, String> {
        let config = options.config.as_deref();
        let report: Report = serde_json::from_value(crate::control_socket::ask(&Request::Status, config)?)
            .map_err(|error| format!("cannot parse the engine's report: {error}"))?;
        // An engine with TCP disabled has no subscriptions.
        let names = crate::control_socket::ask(&Request::Subscriptions, config)
            .ok()
            .and_then(|names| serde_json::from_value(names).ok());
        Ok(watcher.look(&report, names.unwrap_or_default()))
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
    first: Overview,
    mut look: impl FnMut() -> Result<Overview, String>,
) -> Result<(), String> {
    let failed = |error: std::io::Error| format!("terminal: {error}");
    let (mut overview, mut view, mut next) = (first, View::default(), Instant::now() + INTERVAL);
    loop {
        terminal.draw(|frame| screen::draw(frame, &overview, &mut view)).map_err(failed)?;
        if event::poll(next.saturating_duration_since(Instant::now())).map_err(failed)? {
            match event::read().map_err(failed)? {
                Event::Key(key) if key.kind == KeyEventKind::Release => {}
                Event::Key(key) if key.code == KeyCode::Char('c') && key.modifiers.contains(KeyModifiers::CONTROL) => {
                    return Ok(());
                }
                Event::Key(key) if !view.follow(key.code) => return Ok(()),
                _ => {}
            }
        } else {
            overview = look()?;
            next = Instant::now() + INTERVAL;
        }
    }
}

/// Renders the screen as plain text, without colors.
fn text_of(overview: &Overview, (columns, rows): (u16, u16)) -> String {
    let Ok(mut terminal) = Terminal::new(TestBackend::new(columns, rows));
    let Ok(_) = terminal.draw(|frame| screen::draw(frame, overview, &mut View::default()));
    let cells = terminal.backend().buffer().content();
    let lines = cells.chunks(columns.into()).map(|line| line.iter().map(|cell| cell.symbol()).collect::<String>());
    lines.map(|line| line.trim_end().to_owned()).collect::<Vec<_>>().join("\n").trim_end().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_choose_panels_and_columns() {
        let mut view = View::default();
        assert!(view.follow(KeyCode::Tab) && view.follow(KeyCode::Down));
        assert_eq!((view.selected, view.scroll), (PanelKind::ALL[1], 1));
        for column in (0..view.selected.columns().len()).map(Some).chain([None]) {
            assert!(view.follow(KeyCode::Char('s')));
            assert_eq!(view.sorted_by[1], column);
        }
        assert!(view.follow(KeyCode::BackTab) && view.follow(KeyCode::Left));
        assert_eq!((view.selected, view.scroll), (PanelKind::ALL[PanelKind::ALL.len() - 1], 0));
        assert!(!view.follow(KeyCode::Char('q')) && !view.follow(KeyCode::Esc));
    }

    #[test]
    fn a_size_is_two_numbers_within_limits() {
        assert_eq!(size("120x40"), Ok((120, 40)));
        for wrong in ["120", "x", "19x40", "120x4", "501x40", "-1x9"] {
            assert!(size(wrong).is_err(), "{wrong}");
        }
    }
}
