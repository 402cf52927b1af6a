//! Describes what to read from a file.

use std::path::PathBuf;

use eventstream_decode::{ColumnType, Table};

use crate::freshness::Freshness;

/// A file, and the parts of it that a lookup uses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileSpec {
    /// The location of the file.
    pub path: PathBuf,
    /// Its format.
    pub format: Format,
    /// The values of each row, in order.
    pub columns: Vec<Column>,
}

/// The format of a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Format {
    /// Text with a header, as spreadsheets save it.
    Csv {
        /// One column for each part of the key.
        keys: Vec<KeyColumn>,
        /// The form of the key's networks. With `None`, a column that could be a mask is an error.
        networks: Option<Networks>,
        /// Whether all other columns of the file follow the named ones.
        has_all_columns: bool,
        /// The code page, if the text is not Unicode.
        encoding: Option<String>,
    },
    /// The MaxMind DB format. The name of a column is a path, such as `country.iso_code`.
    Mmdb,
}

/// The form in which a table gives the networks of its key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Networks {
    /// The key's cells are complete.
    InKey,
    /// This column has masks or prefix lengths.
    Mask(String),
    /// This column has the last addresses of ranges.
    RangeEnd(String),
}

impl Networks {
    pub(crate) fn column(&self) -> Option<&str> {
        if let Self::Mask(name) | Self::RangeEnd(name) = self { Some(name) } else { None }
    }

    /// Returns the setting that selects this form.
    pub(crate) fn setting(&self) -> String {
        match self {
            Self::InKey => "mask_column: none".to_owned(),
            Self::Mask(name) => format!("mask_column: {}", shown(name)),
            Self::RangeEnd(name) => format!("range_end_column: {}", shown(name)),
        }
    }
}

/// A column with values.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Column {
    /// Its name in the file.
    pub name: String,
    /// With [`ColumnType::Any`], the contents decide.
    pub column_type: ColumnType,
    /// Whether the configuration states the type.
    pub is_declared: bool,
}

/// A column with a part of the key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyColumn {
    /// Its name in the file.
    pub name: String,
    /// Whether an address may be looked up in the only column with addresses, if none has this name.
    pub has_fallback: bool,
    /// The type of the field that it is compared with.
    pub key_type: ColumnType,
}

/// The result of reading a file.
pub(crate) struct Contents {
    /// The spec with everything that the file has decided. Later versions of the file must fit it.
    pub(crate) spec: FileSpec,
    pub(crate) table: Table,
    pub(crate) warning: Option<String>,
    pub(crate) freshness: Freshness,
}

/// The line of an error, or 0 if it has none, and the message.
pub(crate) type Error = (u32, String);

/// Checks the name of a code page.
pub fn check_encoding(name: &str) -> Result<String, String> {
    Ok(eventstream_text::file::encoding(name).map(|_| name.to_owned())?)
}

/// Shortens a file's text for an error message, and replaces its control characters.
pub(crate) fn shown(text: &str) -> String {
    text.chars().take(64).map(|letter| if letter.is_control() { '?' } else { letter }).collect()
}
