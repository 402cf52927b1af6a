//! Splits text into rows and cells, and finds the separator and the header. Lines must end with a line feed.

use csv::{Reader, ReaderBuilder, StringRecord};

use crate::spec::Error;

const SEPARATORS: [u8; 4] = *b"|\t;,";
/// Number of rows in which the header is searched for, and from which the separator is chosen.
const SAMPLE_ROWS: usize = 20;
const CELLS_MAX: usize = 16_384;

/// A row that is neither empty nor a comment.
pub(super) struct Record {
    pub(super) line: u32,
    pub(super) cells: StringRecord,
}

pub(super) struct Records<'a> {
    text: &'a str,
    reader: Reader<&'a [u8]>,
    raw: StringRecord,
}

impl<'a> Records<'a> {
    pub(super) fn new(text: &'a str, separator: u8) -> Self {
        let mut reader = ReaderBuilder::new();
        reader.delimiter(separator).has_headers(false).flexible(true).comment(Some(b'#'));
        Self { text, reader: reader.from_reader(text.as_bytes()), raw: StringRecord::new() }
    }

    /// Advances past any title, and returns the first row that has several cells.
    fn header(&mut self) -> Option<Record> {
        let is_header = |row: &Record| row.cells.iter().filter(|cell| !cell.is_empty()).count() > 1;
        self.take(SAMPLE_ROWS).map_while(Result::ok).find(is_header)
    }

    fn read(&mut self) -> Result<Option<Record>, Error> {
        if !self.reader.read_record(&mut self.raw).map_err(|error| (0, error.to_string()))? {
            return Ok(None);
        }
        let (start, end) = (self.raw.position().map_or(0, csv::Position::byte), self.reader.position());
        let source = &self.text[start as usize..end.byte() as usize];
        let inner_breaks = self.raw.as_slice().matches('\n').count();
        // The library lets an unclosed quote swallow the following lines.
        let is_closed =
            |cell: &str| !cell.contains('\n') || source.contains(&format!("\"{}\"", cell.replace('"', "\"\"")));
        let is_swallowed = inner_breaks > 0 && !self.raw.iter().all(is_closed);
        let has_own_break = source.ends_with('\n') && !(is_swallowed && self.raw.as_slice().ends_with('\n'));
        let line = end.line() as u32 - inner_breaks as u32 - u32::from(has_own_break);
        if is_swallowed {
            return Err((line, "a cell's quotes are not closed; write a quote within a cell twice".to_owned()));
        } else if self.raw.len() > CELLS_MAX {
            return Err((line, format!("the row has more than {CELLS_MAX} cells")));
        }
        let mut cells = StringRecord::with_capacity(self.raw.as_slice().len(), self.raw.len());
        for raw in &self.raw {
            let cell =
                raw.trim_matches(|letter: char| letter.is_whitespace() || matches!(letter, '\u{feff}' | '\u{200b}'));
            // The library takes a quote literally after padding, or in a formula that protects zeros: ="007".
            match cell.strip_prefix("=\"").or(cell.strip_prefix('"').filter(|_| !raw.starts_with('"'))) {
                Some(rest) => {
                    let unclosed = || (line, "remove the space before a cell's opening quote".to_owned());
                    cells.push_field(&rest.strip_suffix('"').ok_or_else(unclosed)?.replace("\"\"", "\""));
                }
                None => cells.push_field(cell),
            }
        }
        Ok(Some(Record { line, cells }))
    }
}

impl Iterator for Records<'_> {
    type Item = Result<Record, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        let mut rows = std::iter::from_fn(|| self.read().transpose());
        rows.find(|row| !row.as_ref().is_ok_and(|row| row.cells.as_slice().is_empty()))
    }
}

/// Returns the text without Excel's line that names the separator, the separator, and the header.
pub(super) fn split(text: &str) -> Result<(&str, u8, Record), Error> {
    // DOS tools end a file with Ctrl-Z.
    let text = text.trim_end_matches('\u{1a}');
    let named =
        text.trim_start_matches('"').strip_prefix("sep=").and_then(|rest| rest.bytes().next()).filter(u8::is_ascii);
    let text = if named.is_some() { text.trim_start_matches(|letter| letter != '\n') } else { text };
    // A first column that is named `#` numbers the rows, and starts no comment.
    let text = text.strip_prefix('#').filter(|rest| rest.starts_with(SEPARATORS.map(char::from))).unwrap_or(text);
    let fit = |separator: &u8| {
        let mut rows = Records::new(text, *separator);
        let width = rows.header()?.cells.len();
        Some((rows.take(SAMPLE_ROWS).map_while(Result::ok).filter(|row| row.cells.len() == width).count(), width))
    };
    let separator = named.or_else(|| SEPARATORS.into_iter().max_by_key(fit)).unwrap_or(b',');
    let header = Records::new(text, separator).header().map(Ok).or_else(|| Records::new(text, separator).next());
    Ok((text, separator, header.ok_or_else(|| (0, "the file is empty; it needs at least a header".to_owned()))??))
}
