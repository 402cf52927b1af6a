//! Arranges the tables on the screen. Tables that do not fit move to further pages.

use std::ops::Range;

use ratatui::layout::{Constraint, Layout, Rect};

use super::panels::Panel;

/// Minimum screen width, in columns, for showing tables side by side.
const WIDE: u16 = 100;
/// A table with more columns gets the whole width.
const HALF_WIDTH_COLUMNS_MAX: usize = 6;
/// Lines of a table besides its rows: the title, the header and a blank line.
const FRAME_LINES: usize = 3;
/// A table gets at least this many rows, if it has them.
const ROWS_MIN: usize = 6;

/// One or two tables side by side.
struct Band {
    panels: Range<usize>,
    height: usize,
    wanted_height: usize,
}

/// Returns the index and area of each table on the page that has the table `selected`.
pub fn page(panels: &[Panel], selected: usize, area: Rect) -> Vec<(usize, Rect)> {
    let (mut page, mut used) = (Vec::<Band>::new(), 0);
    for band in bands(panels, area.width >= WIDE) {
        if used + band.height > usize::from(area.height) {
            if selected < band.panels.start {
                break;
            }
            (page, used) = (Vec::new(), 0);
        }
        used += band.height;
        page.push(band);
    }
    for _ in used..usize::from(area.height) {
        let cut = page.iter_mut().filter(|band| band.height < band.wanted_height);
        cut.min_by_key(|band| band.height).into_iter().for_each(|band| band.height += 1);
    }
    let rows = Layout::vertical(page.iter().map(|band| Constraint::Length(band.height as u16))).split(area);
    let cells = |(band, row): (Band, &Rect)| {
        let cells = Layout::horizontal(band.panels.clone().map(|_| Constraint::Fill(1))).spacing(3).split(*row);
        band.panels.zip(cells.to_vec())
    };
    page.into_iter().zip(rows.iter()).flat_map(cells).collect()
}

fn bands(panels: &[Panel], is_wide: bool) -> Vec<Band> {
    let is_narrow = |index: usize| panels.get(index).is_some_and(|panel| panel.columns.len() <= HALF_WIDTH_COLUMNS_MAX);
    let (mut bands, mut start) = (Vec::new(), 0);
    while start < panels.len() {
        let end = start + 1 + usize::from(is_wide && is_narrow(start) && is_narrow(start + 1));
        let rows = panels[start..end].iter().map(|panel| panel.rows.len()).max().unwrap_or(0);
        let (height, wanted_height) = (rows.min(ROWS_MIN) + FRAME_LINES, rows + FRAME_LINES);
        bands.push(Band { panels: start..end, height, wanted_height });
        start = end;
    }
    bands
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_table_can_be_selected_on_any_screen() {
        let panel = |columns, rows| Panel {
            columns: vec![String::new(); columns],
            rows: vec![vec![]; rows],
            ..Panel::default()
        };
        let panels = [panel(9, 3), panel(3, 100), panel(3, 2), panel(4, 0), panel(11, 100), panel(2, 7)];
        for (width, height) in [(120, 60), (120, 20), (80, 12), (20, 1), (20, 0)] {
            let screen = Rect::new(0, 0, width, height);
            for selected in 0..panels.len() {
                let page = page(&panels, selected, screen);
                assert!(page.iter().any(|(index, _)| *index == selected), "{screen} {selected}: {page:?}");
                assert!(page.iter().all(|(_, area)| area.bottom() <= height), "{screen} {selected}: {page:?}");
                assert_eq!(page.len() == panels.len(), height == 60);
            }
        }
    }
}
