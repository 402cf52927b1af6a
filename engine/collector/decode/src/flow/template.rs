//! Templates as exporters define them.

use serde::{Deserialize, Serialize};

use super::options::identifier;
use super::{FlowFormat, be16, be32};

/// Maximum number of fields in a template.
pub(super) const FIELDS_MAX: usize = 512;
/// The field length that announces a length prefix in each record.
pub(super) const VARIABLE: u16 = u16::MAX;
/// Lower set ids are reserved.
pub(super) const FIRST_ID: u16 = 256;

/// The layout of a kind of record.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Template {
    /// The id of the sets that use this template.
    pub id: u16,
    /// Number of leading scope fields. `None` unless this is an options template.
    pub scope_count: Option<u16>,
    /// The fields, in order.
    pub fields: Vec<TemplateField>,
}

/// One field of a template.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TemplateField {
    /// Private enterprise number, or 0 for IANA's elements.
    #[serde(default)]
    pub enterprise: u32,
    /// Element number.
    pub id: u16,
    /// Length in bytes, or 65535 if it varies.
    pub length: u16,
}

/// Returns the length and position of the content of a field that starts at `at`.
#[inline(always)]
pub(super) fn content(length: u16, bytes: &[u8], at: usize) -> Option<(u16, usize)> {
    if length != VARIABLE {
        return Some((length, at));
    }
    Some(match *bytes.get(at)? {
        255 => (be16(bytes, at + 1)?, at + 3),
        short => (short.into(), at + 1),
    })
}

impl Template {
    /// Replaces this template with the one at the start of `bytes`, and returns its length. To avoid allocating, it
    /// stores at most one field more than the limit.
    pub(super) fn read(&mut self, bytes: &[u8], format: FlowFormat, is_options: bool) -> Option<usize> {
        self.id = be16(bytes, 0)?;
        let count = be16(bytes, 2)?;
        let (count, scope_count, mut at) = match (is_options, format) {
            (true, FlowFormat::Netflow9) => (count / 4 + be16(bytes, 4)? / 4, Some(count / 4), 6),
            (true, _) if count > 0 => (count, Some(be16(bytes, 4)?), 6),
            _ => (count, None, 4),
        };
        self.scope_count = scope_count;
        self.fields.clear();
        for _ in 0..count {
            let mut field = TemplateField { enterprise: 0, id: be16(bytes, at)?, length: be16(bytes, at + 2)? };
            at += 4;
            if format == FlowFormat::Ipfix && field.id >= 0x8000 {
                (field.id, field.enterprise) = (field.id - 0x8000, be32(bytes, at)?);
                at += 4;
            }
            if self.fields.len() <= FIELDS_MAX {
                self.fields.push(field);
            }
        }
        Some(at)
    }

    /// Returns the fields of the record at the start of `bytes`, with their content.
    pub(super) fn values<'a>(&'a self, mut bytes: &'a [u8]) -> impl Iterator<Item = (TemplateField, &'a [u8])> {
        self.fields.iter().map_while(move |&field| {
            let (length, at) = content(field.length, bytes, 0)?;
            let value;
            (value, bytes) = bytes.get(at..)?.split_at_checked(length.into())?;
            Some((field, value))
        })
    }

    /// Returns each occurrence of one of IANA's elements in a record.
    pub(super) fn numbers<'a>(&'a self, bytes: &'a [u8], element: u16) -> impl Iterator<Item = u64> {
        let values = self.values(bytes).filter(move |(field, _)| (field.enterprise, field.id) == (0, element));
        values.map(|(_, value)| identifier(value))
    }

    pub(super) fn record_bytes_min(&self) -> usize {
        self.fields.iter().map(|field| if field.length == VARIABLE { 1 } else { usize::from(field.length) }).sum()
    }

    pub(super) fn is_valid(&self) -> bool {
        self.id >= FIRST_ID
            && self.fields.len() <= FIELDS_MAX
            && usize::from(self.scope_count.unwrap_or(0)) <= self.fields.len()
            && (1..usize::from(u16::MAX)).contains(&self.record_bytes_min())
    }
}
