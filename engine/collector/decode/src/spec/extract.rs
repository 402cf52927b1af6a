//! The settings of an extraction rule, as the configuration gives them.

/// A rule that turns parts of a text field into fields.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExtractSpec {
    /// The format of the text.
    pub format: ExtractFormat,
    /// The rule's own `where` filter.
    pub filter: Option<String>,
    /// The field with the text. The default is `message`, or `structured_data` for that format.
    pub from: Option<String>,
    /// The start of every new field's name.
    pub prefix: String,
    /// The only keys to extract, unless it is empty.
    pub fields: Vec<String>,
    /// The keys whose values are not text.
    pub types: Vec<(String, ExtractType)>,
    /// Keys, each with the complete name of its field.
    pub rename: Vec<(String, String)>,
    /// For pairs: whether a backslash escapes a delimiter in a value without quotes.
    pub escapes: bool,
    /// For pairs: whether a value without quotes continues up to the next key.
    pub spaces: bool,
}

impl ExtractSpec {
    /// Returns a rule that extracts all keys of every message as text.
    pub fn new(format: ExtractFormat) -> Self {
        let (filter, from, prefix, fields, types, rename) = Default::default();
        Self { format, filter, from, prefix, fields, types, rename, escapes: false, spaces: false }
    }

    /// Returns whether the rule gives the field `name` the type [`ExtractType::Address`].
    pub(crate) fn has_address(&self, name: &str) -> bool {
        let mut addresses = self.types.iter().filter(|(_, wanted)| *wanted == ExtractType::Address);
        addresses.any(|(key, _)| match self.rename.iter().find(|(old, _)| old == key) {
            Some((_, new)) => new == name,
            None => name.strip_prefix(self.prefix.as_str()) == Some(key.as_str()),
        })
    }
}

/// The format of the text that a rule reads.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ExtractFormat {
    /// Pairs such as `a=1 b="x y"`.
    KeyValue {
        /// The text between pairs. The default is white space.
        delimiter: Option<String>,
        /// The text between a key and its value.
        separator: String,
    },
    /// ArcSight's Common Event Format.
    Cef,
    /// QRadar's Log Event Extended Format, version 1.0 or 2.0.
    Leef,
    /// A JSON object at the end of the text.
    Json,
    /// The structured data of RFC 5424.
    StructuredData,
    /// One row of delimited values.
    Csv {
        /// The names of the leading columns. `_` skips one.
        columns: Vec<String>,
        /// The text between columns.
        delimiter: String,
        /// The field that passes the remaining columns to later rules. It is not stored.
        rest: Option<String>,
    },
    /// A regular expression with named groups.
    Regex(String),
}

/// The type of an extracted field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ExtractType {
    /// Any text.
    Text,
    /// A decimal integer, or a hexadecimal one after `0x`.
    Integer,
    /// Any finite number.
    Float,
    /// An IPv4 or IPv6 address.
    Address,
    /// A Unix time, or a time in a form that syslog headers use.
    Time,
    /// `true`, `yes`, `on` or `1`, and their opposites.
    Boolean,
}
