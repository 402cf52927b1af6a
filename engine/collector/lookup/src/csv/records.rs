//! Splits text into rows and cells. Unlike the usual CSV parsers, it allows padding around quotes, and does not let an
//! unclosed quote swallow the rest of the file.

use std::borrow::Cow;

use crate::spec::Error;

const SEPARATORS: [char; 4] = ['|', '\t', ';', ','];
/// Number of rows in which the header is searched for, and from which the separator is chosen.
const SAMPLE_ROWS: usize = 20;
const CELLS_MAX: usize = 16_384;

/// A row that is neither empty nor a comment.
pub(super) struct Record<'a> {
    pub(super) line: u32,
    pub(super) cells: Vec<Cow<'a, str>>,
}

#[derive(Clone)]
pub(super) struct Records<'a> {
    rest: &'a str,
    line: u32,
    pub(super) separator: char,
    /// Whether a line that starts with `#` is read as a row.
    reads_comments: bool,
}

pub(super) fn line_breaks(text: &str) -> u32 {
    (text.matches(['\r', '\n']).count() - text.matches("\r\n").count()) as u32
}

fn is_space(letter: char) -> bool {
    letter.is_whitespace() || matches!(letter, '\u{feff}' | '\u{200b}')
}

impl<'a> Records<'a> {
    /// Chooses the separator and skips any title. Returns the header and the rows after it.
    pub(super) fn after_header(text: &'a str) -> Result<(Record<'a>, Self), Error> {
        // DOS tools end a file with Ctrl-Z.
        let text = text.trim_end_matches('\u{1a}');
        let first_line = text.split(['\r', '\n']).next().unwrap_or_default();
        let named = first_line.trim_start_matches('"').strip_prefix("sep=").and_then(|rest| rest.chars().next());
        let rest = if named.is_some() { &text[first_line.len()..] } else { text };
        let with = |separator| Self { rest, line: 1, separator, reads_comments: false };
        let fit = |separator: &char| {
            let (header, rows) = with(*separator).skip_title()?;
            let rows = rows.take(SAMPLE_ROWS).map_while(Result::ok);
            Some((rows.filter(|row| row.cells.len() == header.cells.len()).count(), header.cells.len()))
        };
        let mut all = with(named.or_else(|| SEPARATORS.into_iter().max_by_key(fit)).unwrap_or(','));
        if let Some(found) = all.clone().skip_title() {
            return Ok(found);
        }
        let header = all.next().unwrap_or_else(|| Err((0, "the file is empty; it needs at least a header".to_owned())));
        Ok((header?, all))
    }

    /// Returns the lines of `text` that are skipped as comments, although they have `width` cells.
    pub(super) fn commented_rows(&self, text: &'a str, width: usize) -> impl Iterator<Item = Record<'a>> {
        let separator = self.separator;
        let lines = (1..).zip(text.lines()).filter(|(_, line)| line.starts_with('#'));
        let rows =
            lines.filter_map(move |(line, rest)| Self { rest, line, separator, reads_comments: true }.next()?.ok());
        rows.filter(move |row| row.cells.len() == width && row.cells[0] != "#")
    }

    /// Advances past the first row that has several cells.
    fn skip_title(mut self) -> Option<(Record<'a>, Self)> {
        let is_header = |row: &Record<'_>| row.cells.iter().filter(|cell| !cell.is_empty()).count() > 1;
        let header = self.by_ref().take(SAMPLE_ROWS).map_while(Result::ok).find(is_header)?;
        Some((header, self))
    }

    fn skip_padding(&mut self) {
        let separator = self.separator;
        self.rest = self.rest.trim_start_matches(|c: char| is_space(c) && ![separator, '\r', '\n'].contains(&c));
    }

    fn take_until(&mut self, ends: &[char]) -> &'a str {
        let text;
        (text, self.rest) = self.rest.split_at(self.rest.find(ends).unwrap_or(self.rest.len()));
        text
    }

    fn cell(&mut self) -> Result<Cow<'a, str>, Error> {
        let ends = [self.separator, '\r', '\n'];
        self.skip_padding();
        // Exports protect leading zeros with a formula: ="007".
        let Some(inside) = self.rest.strip_prefix('"').or_else(|| self.rest.strip_prefix("=\"")) else {
            return Ok(self.take_until(&ends).trim_end_matches(is_space).into());
        };
        let (line, mut end) = (self.line, 0);
        let unclosed = || (line, "a cell's quotes are not closed; write a quote within a cell twice".to_owned());
        loop {
            end += inside[end..].find('"').ok_or_else(unclosed)?;
            if !inside[end + 1..].starts_with('"') {
                break;
            }
            end += 2;
        }
        (self.rest, self.line) = (&inside[end + 1..], line + line_breaks(&inside[..end]));
        self.skip_padding();
        if !self.take_until(&ends).is_empty() {
            return Err(unclosed());
        }
        let text = inside[..end].trim_matches(is_space);
        let is_plain = !text.contains(['"', '\r']);
        Ok(if is_plain {
            text.into()
        } else {
            text.replace("\"\"", "\"").replace("\r\n", "\n").replace('\r', "\n").into()
        })
    }

    /// Returns whether the next line is a header whose first column is named `#`, and numbers the rows.
    fn is_at_row_numbers(&self) -> bool {
        let mut lines = self.rest.split(['\r', '\n']).filter(|line| !line.is_empty());
        let mut next = || lines.next()?.split_once(self.separator);
        next().is_some_and(|(first, names)| first == "#" && names.contains(char::is_alphabetic))
            && next().is_some_and(|(first, _)| first.parse::<u32>().is_ok())
    }

    fn record(&mut self) -> Result<Record<'a>, Error> {
        let mut record = Record { line: self.line, cells: Vec::new() };
        self.skip_padding();
        if self.rest.starts_with('#') && !self.reads_comments && !self.is_at_row_numbers() {
            self.take_until(&['\r', '\n']);
        }
        record.cells.push(self.cell()?);
        while let Some(rest) = self.rest.strip_prefix(self.separator) {
            if record.cells.len() == CELLS_MAX {
                return Err((record.line, format!("the row has more than {CELLS_MAX} cells")));
            }
            self.rest = rest;
            record.cells.push(self.cell()?);
        }
        self.rest = self.rest.strip_prefix("\r\n").or(self.rest.strip_prefix(['\r', '\n'])).unwrap_or(self.rest);
        self.line += 1;
        Ok(record)
    }
}

impl<'a> Iterator for Records<'a> {
    type Item = Result<Record<'a>, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        while !self.rest.is_empty() {
            let record = self.record().inspect_err(|_| self.rest = "");
            if !record.as_ref().is_ok_and(|record| record.cells.iter().all(|cell| cell.is_empty())) {
                return Some(record);
            }
        }
        None
    }
}
