//! Reads a table as spreadsheets save it. The first pass decides the types, and the second builds the table.

mod cells;
mod extent;
mod records;
#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::net::IpAddr;

use eventstream_decode::{ColumnType, LOOKUP_FIELDS_MAX, TableBuilder, TableValue};
use eventstream_text::file;
use foldhash::HashSet;

use self::cells::Appearance;
pub(crate) use self::cells::number;
use self::extent::Extent;
use self::records::{Record, Records};
use crate::freshness::Freshness;
use crate::spec::{Column, Contents, Error, FileSpec, Format, KeyColumn, Networks, shown};

pub(crate) const FILE_BYTES_MAX: u64 = 256 << 20;
const ROWS_MAX: usize = 4_000_000;
/// Number of networks that the rows of a table with ranges can add up to.
const NETWORKS_MAX: usize = 4 * ROWS_MAX;
/// Number of rows that show which columns have addresses or masks.
const SAMPLE_ROWS: usize = 100;
const ONE_NETWORK_COLUMN: &str = "only one of the key's columns may contain networks";

/// Returns a column's name as a field: `Customer Name` becomes `customer_name`.
fn field_name(header: &str) -> String {
    let words = header.split(|letter: char| !letter.is_alphanumeric()).filter(|word| !word.is_empty());
    words.collect::<Vec<_>>().join("_").to_lowercase()
}

struct Sheet<'a> {
    text: &'a str,
    header: Record<'a>,
    /// The names of the columns, up to the last one that has a name.
    names: Vec<String>,
    separator: char,
}

impl<'a> Sheet<'a> {
    fn new(text: &'a str) -> Result<Self, Error> {
        let (text, separator, header) = records::split(text)?;
        let mut names: Vec<String> = header.cells.iter().map(|cell| field_name(cell)).collect();
        while names.pop_if(|name| name.is_empty()).is_some() {}
        if let Some(cell) = header.cells.iter().find(|cell| cells::is_address(cell)) {
            let message =
                format!("the first row must name the columns, but it contains `{}`; add a header", shown(cell));
            return Err((header.line, message));
        }
        Ok(Self { text, header, names, separator })
    }

    /// Returns the rows, each with a cell for every name. Files that were joined repeat the header.
    fn rows(&self) -> impl Iterator<Item = Result<Record<'a>, Error>> {
        let is_heading = |row: &Record<'_>| row.line < self.header.line || row.cells == self.header.cells;
        let rows = Records::new(self.text, self.separator).filter(move |row| !row.as_ref().is_ok_and(is_heading));
        rows.enumerate().map(|(index, row)| {
            let (row, width) = (row?, self.names.len());
            // Only the first column may lack a name, because some tools number the rows there.
            let is_unnamed = |column: &usize| self.names.get(*column).is_none_or(String::is_empty);
            let extra = (1..row.cells.len()).filter(is_unnamed).find(|column| !row.cells[*column].is_empty());
            let message = if index == ROWS_MAX {
                format!("the table has more than {ROWS_MAX} rows")
            } else if row.cells.len() < width {
                let (count, separator) = (row.cells.len(), self.separator);
                format!(
                    "the row has {count} of the header's {width} cells; separate even empty ones with {separator:?}"
                )
            } else if let Some(column) = extra {
                let fix = "name the column, or put quotes around a cell that contains the separator";
                format!("the header on line {} has no name for cell {}; {fix}", self.header.line, column + 1)
            } else {
                return Ok(row);
            };
            Err((row.line, message))
        })
    }

    fn find(&self, name: &str) -> Result<Option<usize>, Error> {
        let name = field_name(name);
        let mut found = (0..self.names.len()).filter(|column| !name.is_empty() && self.names[*column] == name);
        match (found.next(), found.next()) {
            (_, Some(_)) => Err((self.header.line, format!("two columns are named `{}`", shown(&name)))),
            (only, None) => Ok(only),
        }
    }

    fn require(&self, name: &str) -> Result<usize, Error> {
        self.find(name)?.ok_or_else(|| {
            let names: Vec<_> = self.names.iter().take(LOOKUP_FIELDS_MAX).map(|name| shown(name)).collect();
            (self.header.line, format!("there is no column `{}`; the header has: {}", shown(name), names.join(", ")))
        })
    }

    /// Returns the columns that have a name and are not among `taken`.
    fn others(&self, taken: &[usize]) -> Vec<usize> {
        (0..self.names.len()).filter(|column| !self.names[*column].is_empty() && !taken.contains(column)).collect()
    }

    /// Returns the column of a part of the key: the one with its name, or else the only one with addresses.
    fn key_column(&self, key: &KeyColumn, taken: &[usize]) -> Result<usize, Error> {
        if !key.has_fallback || self.find(&key.name)?.is_some() {
            return self.require(&key.name);
        }
        let sample = self.rows().take(SAMPLE_ROWS).collect::<Result<Vec<_>, _>>()?;
        let mut columns = self.others(taken);
        columns.retain(|column| sample.iter().any(|row| cells::is_address(&row.cells[*column])));
        match columns[..] {
            [only] if key.key_type == ColumnType::Address => Ok(only),
            _ => self
                .require(&key.name)
                .map_err(|(line, message)| (line, format!("{message}. Name the key's column in `key_columns`"))),
        }
    }

    /// Returns a warning about a row that no record can match.
    fn unused_row(&self, layout: &Layout) -> Option<String> {
        // Spreadsheets do not quote a name such as `#1 Pizza`. A key that starts with `#` has been commented out.
        let is_row = |text: &str| text.split(self.separator).count() == self.header.cells.len();
        let is_name =
            |(_, text): &(u32, &str)| text.strip_prefix('#').is_some_and(|rest| !rest.starts_with(' ') && is_row(rest));
        let mut lines = (1..).zip(self.text.lines()).skip(self.header.line as usize);
        if let Some((line, _)) = lines.find(is_name).filter(|_| layout.keys.iter().all(|key| key.0 > 0)) {
            let fix = "put quotes around its first cell, or a space after the `#` of a comment";
            return Some(format!("line {line} is ignored because it starts with `#`; {fix}"));
        }
        let &[(column, ColumnType::Any)] = &layout.keys[..] else { return None };
        let keys = || self.rows().flatten().map(|mut row| (row.line, row.cells.swap_remove(column)));
        keys().take(SAMPLE_ROWS).find(|(_, key)| key.replace('*', "0").split(['-', ' ']).any(cells::is_address))?;
        let (line, key) = keys().find(|(_, key)| cells::is_invalid_address(key))?;
        Some(format!("`{}` on line {line} is not an address, so it matches only the same text", shown(&key)))
    }
}

/// The cells of one column so far.
#[derive(Clone, Copy, Default)]
struct Appearances {
    last: Appearance,
    /// The number of cells with numbers, minus that of cells with text.
    number_lead: i64,
    first_text_line: Option<u32>,
}

impl Appearances {
    fn add(&mut self, cell: Appearance, line: u32) {
        self.last = self.last.max(cell);
        self.number_lead += i64::from(cell == Appearance::Number) - i64::from(cell == Appearance::Text);
        self.first_text_line = self.first_text_line.or((cell == Appearance::Text).then_some(line));
    }
}

/// The columns that a lookup uses, with their types.
struct Layout {
    keys: Vec<(usize, ColumnType)>,
    /// The part of the key that is matched by its longest prefix.
    network_part: Option<usize>,
    extent: Option<Extent>,
    /// The networks that the range on a line leaves to a narrower one.
    shadowed: HashSet<(u32, (IpAddr, u8))>,
    values: Vec<(usize, ColumnType)>,
}

impl Layout {
    /// Finds the column that completes the key's networks: one with masks, or with the last addresses of ranges.
    /// Returns a warning.
    fn set_networks(&mut self, sheet: &Sheet<'_>, networks: Option<&Networks>) -> Result<Option<String>, Error> {
        let keys = Vec::from_iter(self.keys.iter().map(|key| key.0));
        let Some(networks) = networks else { return extent::check_single_addresses(sheet, &keys) };
        let Some((extent, part)) = Extent::find(sheet, &keys, networks)? else { return Ok(None) };
        if *self.network_part.get_or_insert(part) != part {
            return Err((sheet.header.line, ONE_NETWORK_COLUMN.to_owned()));
        }
        (self.extent, self.shadowed) = (Some(extent), extent.shadowed(sheet, keys[part], &keys));
        Ok(extent.blank_row(sheet, keys[part]))
    }

    /// Fails if a cell such as `01067` would lose its text, only because an earlier version had numbers in its column.
    fn check_inferred_numbers(&self, sheet: &Sheet<'_>, columns: &[Column]) -> Result<(), Error> {
        let inferred = self.values.iter().zip(columns).filter(|(_, it)| !it.is_declared);
        let numbers = Vec::from_iter(inferred.filter(|(value, _)| value.1 == ColumnType::Number));
        for row in sheet.rows().flatten().take_while(|_| !numbers.is_empty()) {
            let is_text = |column: usize| cells::appearance(&row.cells[column], sheet.separator) == Appearance::Text;
            if let Some((value, column)) = numbers.iter().find(|(value, _)| is_text(value.0)) {
                let (name, cell) = (shown(&column.name), shown(&row.cells[value.0]));
                return Err((
                    row.line,
                    format!("column `{name}`: `{cell}` is not a number like the earlier cells; reload, or set `types`"),
                ));
            }
        }
        Ok(())
    }

    /// Decides the types that are still open. Returns a warning if a few cells turn a column of numbers into text.
    fn infer(&mut self, sheet: &Sheet<'_>) -> Result<Option<String>, Error> {
        let mut appearances = vec![Appearances::default(); self.values.len()];
        for row in sheet.rows() {
            let Record { line, cells } = row?;
            for (&(column, column_type), seen) in self.values.iter().zip(&mut appearances) {
                if column_type == ColumnType::Any {
                    seen.add(cells::appearance(&cells[column], sheet.separator), line);
                }
            }
            for part in (0..self.keys.len()).filter(|part| cells::is_network(&cells[self.keys[*part].0])) {
                if *self.network_part.get_or_insert(part) != part {
                    return Err((line, ONE_NETWORK_COLUMN.to_owned()));
                }
            }
        }
        let mut warning = None;
        for ((column, column_type), seen) in self.values.iter_mut().zip(appearances) {
            if let Some(line) = seen.first_text_line.filter(|_| seen.number_lead > 0) {
                let name = shown(&sheet.names[*column]);
                let fix = "correct that cell, or confirm the type in `types`";
                warning.get_or_insert(format!("the column `{name}` is read as text because of line {line}; {fix}"));
            }
            *column_type = match seen.last {
                Appearance::Empty => *column_type,
                Appearance::Number | Appearance::Ambiguous => ColumnType::Number,
                Appearance::Placeholder | Appearance::Text => ColumnType::Text,
            };
        }
        // Single addresses are found faster this way, too.
        if let [(_, ColumnType::Address)] = self.keys[..] {
            self.network_part = Some(0);
        }
        Ok(warning)
    }

    /// Adds a row, and returns the number of its keys.
    fn insert(&self, sheet: &Sheet<'_>, row: &Record<'_>, table: &mut TableBuilder) -> Result<usize, String> {
        let in_column = |column: usize| move |rule: String| format!("column `{}`: {rule}", shown(&sheet.names[column]));
        let read = |&(column, column_type): &(usize, ColumnType)| match (&*row.cells[column], column_type) {
            ("", _) => Ok(TableValue::Absent),
            (cell, _) if cells::is_formula_error(cell) => {
                Err(in_column(column)(format!("`{cell}` is a failed formula")))
            }
            (cell, ColumnType::Number) => number(cell, sheet.separator).map_err(in_column(column)),
            (cell, ColumnType::Address) => {
                cells::network(cell).map(|_| TableValue::Text(cell)).map_err(in_column(column))
            }
            (cell, _) => Ok(TableValue::Text(cell)),
        };
        let exact = self.keys.iter().enumerate().filter(|(part, _)| Some(*part) != self.network_part);
        let exact = exact.map(|(_, key)| read(key)).collect::<Result<Vec<_>, _>>()?;
        let network = self.network_part.map(|part| self.keys[part].0);
        let networks = self.extent.zip(network).map(|(extent, key)| extent.networks(row, key)).transpose()?;
        let network =
            network.map(|column| cells::network(&row.cells[column]).map_err(in_column(column))).transpose()?;
        let values = self.values.iter().map(read).collect::<Result<Vec<_>, _>>();
        let id = table.row(&values.map_err(|rule| format!("{rule}. If the column is text, state that in `types`"))?)?;
        let Some(networks) = networks else { return table.insert(&exact, network, id, row.line).map(|()| 1) };
        let mut own = networks.iter().filter(|network| !self.shadowed.contains(&(row.line, **network)));
        own.try_for_each(|network| table.insert(&exact, Some(*network), id, row.line))?;
        Ok(networks.len())
    }
}

/// Returns the text, with a line feed at the end of each line.
fn decode<'a>(bytes: &'a [u8], encoding: Option<&str>) -> Result<Cow<'a, str>, Error> {
    if bytes.starts_with(b"PK\x03\x04") || bytes.starts_with(b"\xd0\xcf\x11\xe0") || bytes.starts_with(b"\x1f\x8b") {
        return Err((0, "this is a workbook or a compressed file; save it as CSV".to_owned()));
    }
    let text = file::decode(bytes, encoding.and_then(|name| file::encoding(name).ok()));
    let text =
        text.map_err(|error| (error.at.line, format!("{}, or name its encoding with `encoding`", error.message)))?;
    if text.ends_with('\n') && !text.contains('\r') {
        return Ok(text);
    }
    // DOS tools end a file with Ctrl-Z.
    Ok((text.trim_end_matches('\u{1a}').replace("\r\n", "\n").replace('\r', "\n") + "\n").into())
}

pub(crate) fn read(bytes: &[u8], spec: &FileSpec) -> Result<Contents, Error> {
    let mut spec = spec.clone();
    let Format::Csv { keys, networks, has_all_columns, encoding } = &mut spec.format else {
        return Err((0, "the file is not a CSV table".to_owned()));
    };
    let text = decode(bytes, encoding.as_deref())?;
    let sheet = Sheet::new(&text)?;
    let (mut key_columns, mut warnings) = (Vec::new(), Vec::new());
    for part in 0..keys.len() {
        let names = keys.iter().map(|key| &*key.name).chain(networks.iter().filter_map(Networks::column));
        let named = names.filter_map(|name| sheet.find(name).ok().flatten());
        let column = sheet.key_column(&keys[part], &Vec::from_iter(named))?;
        (keys[part].name, keys[part].has_fallback) = (sheet.names[column].clone(), false);
        key_columns.push(column);
    }
    let positions =
        |columns: &[Column]| columns.iter().map(|it| sheet.require(&it.name)).collect::<Result<Vec<_>, _>>();
    if std::mem::take(has_all_columns) {
        let others = sheet.others(&[positions(&spec.columns)?, key_columns.clone()].concat());
        let column = |column: usize| Column {
            name: sheet.names[column].clone(),
            column_type: ColumnType::Any,
            is_declared: false,
        };
        spec.columns.extend(others.into_iter().map(column));
    }
    if !(1..=LOOKUP_FIELDS_MAX).contains(&spec.columns.len()) {
        let rule =
            format!("a lookup adds 1 to {LOOKUP_FIELDS_MAX} fields; check the separator, or choose them with `fields`");
        return Err((
            sheet.header.line,
            format!("the table has {} columns besides the key, but {rule}", spec.columns.len()),
        ));
    }
    let mut layout = Layout {
        keys: key_columns.into_iter().zip(keys.iter().map(|key| key.key_type)).collect(),
        network_part: None,
        extent: None,
        shadowed: HashSet::default(),
        values: positions(&spec.columns)?.into_iter().zip(spec.columns.iter().map(|it| it.column_type)).collect(),
    };
    layout.check_inferred_numbers(&sheet, &spec.columns)?;
    warnings.extend(layout.infer(&sheet)?);
    warnings.extend(layout.set_networks(&sheet, networks.as_ref())?);
    warnings.extend(sheet.unused_row(&layout));
    spec.columns.iter_mut().zip(&layout.values).for_each(|(column, found)| column.column_type = found.1);
    let (mut table, mut key_count) = (TableBuilder::new(layout.network_part), 0);
    for row in sheet.rows() {
        let row = row?;
        key_count += layout.insert(&sheet, &row, &mut table).map_err(|message| (row.line, message))?;
        if key_count > NETWORKS_MAX {
            return Err((row.line, format!("the ranges consist of more than {NETWORKS_MAX} networks")));
        }
    }
    let table = table.finish()?;
    let if_empty = (table.entry_count() == 0).then(|| "the table has no rows, so its lookups find nothing".to_owned());
    if if_empty.is_none() {
        // An update must not change how the table is read.
        networks.get_or_insert(Networks::InKey);
    }
    warnings.extend(if_empty);
    Ok(Contents {
        spec,
        table,
        freshness: Freshness::of(&text),
        warning: (!warnings.is_empty()).then(|| warnings.join(". Also, ")),
    })
}
