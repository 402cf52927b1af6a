//! Splits text into rows and cells, and finds the separator and the header. Every line must end with a line feed.

use std::borrow::Cow;

use csv_core::{ReadFieldResult, Reader, ReaderBuilder};

use crate::spec::Error;

const SEPARATORS: [char; 4] = ['|', '\t', ';', ','];
/// Number of rows in which the header is searched for, and from which the separator is chosen.
const SAMPLE_ROWS: usize = 20;
const CELLS_MAX: usize = 16_384;
const CELL_BYTES_MAX: usize = 1 << 20;

/// A row that is neither empty nor a comment.
pub(super) struct Record<'a> {
    pub(super) line: u32,
    pub(super) cells: Vec<Cow<'a, str>>,
}

pub(super) struct Records<'a> {
    rest: &'a str,
    line: u32,
    separator: char,
    reader: Reader,
    buffer: Vec<u8>,
}

fn is_space(letter: char) -> bool {
    letter.is_whitespace() || matches!(letter, '\u{feff}' | '\u{200b}')
}

impl<'a> Records<'a> {
    pub(super) fn new(rest: &'a str, separator: char) -> Self {
        let reader = ReaderBuilder::new().delimiter(separator as u8).build();
        Self { rest, line: 1, separator, reader, buffer: vec![0; CELL_BYTES_MAX] }
    }

    /// Advances past any title, and returns the first row that has several cells.
    fn header(&mut self) -> Option<Record<'a>> {
        let is_header = |row: &Record<'_>| row.cells.iter().filter(|cell| !cell.is_empty()).count() > 1;
        self.take(SAMPLE_ROWS).map_while(Result::ok).find(is_header)
    }

    fn skip_padding(&mut self) {
        self.rest =
            self.rest.trim_start_matches(|letter| is_space(letter) && letter != self.separator && letter != '\n');
    }

    /// Returns the next cell, and whether it is the last of its row.
    fn cell(&mut self) -> Result<(Cow<'a, str>, bool), Error> {
        self.skip_padding();
        // Exports protect leading zeros with a formula: ="007".
        let rest = self.rest.strip_prefix('=').filter(|rest| rest.starts_with('"')).unwrap_or(self.rest);
        let unclosed = || (self.line, "a cell's quotes are not closed; write a quote within a cell twice".to_owned());
        let (read, written, is_last) = match self.reader.read_field(rest.as_bytes(), &mut self.buffer) {
            (ReadFieldResult::Field { record_end }, read, written) => (read, written, record_end),
            _ if rest.starts_with('"') => return Err(unclosed()),
            _ => return Err((self.line, format!("a cell has more than {CELL_BYTES_MAX} bytes"))),
        };
        let source = rest[..read - 1].trim_end_matches(is_space);
        // The library accepts any text after a closing quote.
        let text = match source.strip_prefix('"').map(|rest| rest.strip_suffix('"')) {
            None => source.into(),
            Some(Some(inside)) if !inside.split("\"\"").any(|part| part.contains('"')) => {
                String::from_utf8_lossy(&self.buffer[..written]).trim_matches(is_space).to_owned().into()
            }
            Some(_) => return Err(unclosed()),
        };
        self.line += rest[..read].bytes().filter(|byte| *byte == b'\n').count() as u32;
        self.rest = &rest[read..];
        Ok((text, is_last))
    }

    /// Returns whether the next line is a header whose first column is named `#`, and numbers the rows.
    fn is_at_row_numbers(&self) -> bool {
        let mut lines = self.rest.lines().filter(|line| !line.is_empty());
        let mut next = || lines.next()?.split_once(self.separator);
        next().is_some_and(|(first, names)| first == "#" && names.contains(char::is_alphabetic))
            && next().is_some_and(|(first, _)| first.parse::<u32>().is_ok())
    }

    /// Returns the next line's row, which has no cells for a comment.
    fn record(&mut self) -> Result<Record<'a>, Error> {
        let mut record = Record { line: self.line, cells: Vec::new() };
        self.skip_padding();
        if self.rest.starts_with(['#', '\n']) && !self.is_at_row_numbers() {
            (self.rest, self.line) = (self.rest.split_once('\n').unwrap_or_default().1, self.line + 1);
            return Ok(record);
        }
        while record.cells.len() < CELLS_MAX {
            let (cell, is_last) = self.cell()?;
            record.cells.push(cell);
            if is_last {
                return Ok(record);
            }
        }
        Err((record.line, format!("the row has more than {CELLS_MAX} cells")))
    }
}

impl<'a> Iterator for Records<'a> {
    type Item = Result<Record<'a>, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        let mut rows =
            std::iter::from_fn(|| (!self.rest.is_empty()).then(|| self.record().inspect_err(|_| self.rest = "")));
        rows.find(|row| !row.as_ref().is_ok_and(|row| row.cells.iter().all(|cell| cell.is_empty())))
    }
}

/// Returns the text without Excel's line that names the separator, the separator, and the header.
pub(super) fn split(text: &str) -> Result<(&str, char, Record<'_>), Error> {
    let named = text.trim_start_matches('"').strip_prefix("sep=").and_then(|rest| rest.chars().next());
    let named = named.filter(|letter| letter.is_ascii() && *letter != '\n');
    let text = if named.is_some() { text.trim_start_matches(|letter| letter != '\n') } else { text };
    let fit = |separator: &char| {
        let mut rows = Records::new(text, *separator);
        let width = rows.header()?.cells.len();
        Some((rows.take(SAMPLE_ROWS).map_while(Result::ok).filter(|row| row.cells.len() == width).count(), width))
    };
    let separator = named.or_else(|| SEPARATORS.into_iter().max_by_key(fit)).unwrap_or(',');
    let header = Records::new(text, separator).header().map(Ok).or_else(|| Records::new(text, separator).next());
    Ok((text, separator, header.ok_or_else(|| (0, "the file is empty; it needs at least a header".to_owned()))??))
}
