//! Warns about fields that probably do not end up where the operator expects them.

use std::ops::Range;
use std::sync::{Arc, Mutex};

use eventstream_record::{Field, Fields};
use foldhash::HashSet;

use super::{Column, Source};
use crate::sync::lock;

const LOG_TARGET: &str = "eventstream_gateway::target::columns::audit";

/// Maximum number of different warnings about one table, because senders choose the names of fields.
const WARNINGS_MAX: usize = 100;
/// Minimum length of a name in which one wrong letter suggests a typo rather than another word.
const TYPO_CHARS_MIN: usize = 5;

/// Logs each warning about a table once.
pub struct Warnings {
    table: String,
    logged: Mutex<HashSet<String>>,
}

impl Warnings {
    pub fn about(table: &str) -> Arc<Self> {
        Arc::new(Self { table: table.to_owned(), logged: Mutex::default() })
    }

    pub fn warn(&self, text: &str) {
        self.warn_because(text, None);
    }

    pub fn warn_because(&self, text: &str, reason: Option<&str>) {
        let mut logged = lock(&self.logged);
        if logged.len() < WARNINGS_MAX && !logged.contains(text) {
            tracing::warn!(target: LOG_TARGET, table = self.table, reason, "{text}");
            logged.insert(text.to_owned());
        }
    }
}

/// Returns the letters and digits of a name, in lowercase.
fn folded(name: &str) -> String {
    name.chars().filter(|letter| letter.is_alphanumeric()).flat_map(char::to_lowercase).collect()
}

fn are_similar(field: &str, column: &str) -> bool {
    field == column
        || (field.len().min(column.len()) >= TYPO_CHARS_MIN
            && field.len().abs_diff(column.len()) <= 1
            && strsim::osa_distance(field, column) == 1)
}

/// Returns a number that nearly always differs between payloads with different fields outside the columns. Finding the
/// end of each name would cost too much for every row, so it uses at most the first eight bytes.
#[inline]
pub fn signature(fields: Fields<'_>) -> u64 {
    fields.others().fold(0, |signature: u64, member| {
        let start = match member[1..].first_chunk() {
            Some(bytes) => u64::from_le_bytes(*bytes),
            None => member[1..].iter().rfold(0, |start, byte| start << 8 | u64::from(*byte)),
        };
        // The lowest set bit marks the first quote, which ends the name.
        let unquoted = start ^ u64::from_le_bytes([b'"'; 8]);
        let quotes = unquoted.wrapping_sub(u64::from_le_bytes([1; 8])) & !unquoted & u64::from_le_bytes([0x80; 8]);
        signature.rotate_left(5).wrapping_add(start & (quotes ^ quotes.wrapping_sub(1)))
    })
}

/// Returns a bit for each of the `hidden` fields that a payload has.
#[inline]
pub fn losses(fields: Fields<'_>, hidden: Range<usize>) -> u32 {
    hidden.fold(0, |losses, index| losses << 1 | u32::from(fields.get(index) != Field::Absent))
}

pub struct Audit<'a> {
    pub columns: &'a [Column],
    pub sources: &'a [Source],
    pub warnings: &'a Warnings,
    /// Whether a column stores the fields that have no column of their own.
    pub keeps_rest: bool,
}

impl Audit<'_> {
    /// Warns about the `hidden` fields that a payload has.
    #[cold]
    pub fn report_loss(&self, fields: Fields<'_>, hidden: Range<usize>) {
        let properties = self.columns.iter().zip(self.sources).filter(|(_, source)| source.field.is_none());
        for (_, (column, _)) in hidden.zip(properties).filter(|(index, _)| fields.get(*index) != Field::Absent) {
            self.warn_hidden(&column.name);
        }
    }

    fn fate(&self) -> &str {
        if self.keeps_rest { "is stored only in `other_fields` or `payload`" } else { "is not stored" }
    }

    fn warn_hidden(&self, name: &str) {
        self.warnings
            .warn(&format!("the field `{name}` {}, because its column holds the event's own value", self.fate()));
    }

    /// Examines a payload that has fields without a column.
    #[cold]
    pub fn examine(&self, fields: Fields<'_>) {
        let (Self { columns, sources, warnings, .. }, fate) = (self, self.fate());
        let name = |member| serde_json::Deserializer::from_slice(member).into_iter::<String>().next()?.ok();
        let others: Vec<String> = fields.others().filter_map(name).collect();
        let (filled, empty): (Vec<_>, Vec<_>) =
            columns.iter().zip(*sources).partition(|(_, source)| source.field(Some(fields)) != Field::Absent);
        let empty = empty.into_iter().filter(|(_, source)| source.property.is_none());
        let empty: Vec<_> = empty.map(|(column, _)| (&column.name, folded(&column.name))).collect();
        let has_column = |name: &str| columns.iter().any(|column| column.name == name);
        for name in &others {
            let folded_name = folded(name);
            if has_column(name) {
                self.warn_hidden(name);
            } else if let Some((column, _)) = empty.iter().find(|(_, column)| are_similar(&folded_name, column)) {
                warnings.warn(&format!(
                    "the field `{name}` {fate}; to fill the column `{column}`, the names must be equal"
                ));
            }
        }
        if filled.is_empty() && !empty.is_empty() {
            warnings.warn(&format!("a payload {fate}, because none of its fields has the name of a column"));
        }
        let has_field = |name: &&str| {
            others.iter().any(|other| other == name) || filled.iter().any(|(column, _)| column.name == *name)
        };
        let is_for_flows = has_column("bytes") && has_column("sampling_rate") && !has_column("count");
        if is_for_flows && ["start", "end", "count"].iter().all(has_field) {
            warnings.warn(
                "rows of a summary are stored among flows, so sums count their traffic twice; keep the summary's topic \
                 out of the bridge's `filter`",
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::item::tests::item;
    use crate::schema::Type;
    use crate::targets::columns::Layout;

    #[test]
    fn a_signature_depends_on_names_but_not_on_values() {
        let mut reader = eventstream_record::FieldReader::new(&[]);
        let [first, same, other] = [r#"{"a":1,"bytes":22}"#, r#"{"a":"long text","bytes":3}"#, r#"{"a":1,"Bytes":22}"#]
            .map(|payload| signature(reader.read(payload.as_bytes()).unwrap()));
        assert!(first == same && first != other);
    }

    #[test]
    fn lost_and_misplaced_fields_are_reported() {
        for (columns, is_json, payload, expected, is_incomplete) in [
            ("log src_port dst_port", true, r#"{"src_port":1,"tos":2}"#, "", false),
            ("log payload", false, "text", "", false),
            ("a other_fields", true, r#"{"c":1}"#, "only in `other_fields` or `payload`, because none", false),
            ("a SrcAddr", true, r#"{"a":1,"src_addr":2}"#, "to fill the column `SrcAddr`", false),
            ("a hostname", true, r#"{"a":1,"hostnmae":2}"#, "to fill the column `hostname`", false),
            ("a stream log", true, r#"{"a":1,"log":2}"#, "the field `log` is not stored", true),
            ("a log other_fields", true, r#"{"a":1,"log":2}"#, "the field `log` is stored only", false),
            ("bytes sampling_rate end", true, r#"{"start":1,"end":2,"count":3,"bytes":4}"#, "of a summary", false),
        ] {
            let warnings = Warnings::about("events");
            let columns = columns.split(' ').map(|name| Column::new(name, Type::Text)).collect();
            let mut layout = Layout::new(columns, is_json, warnings.clone());
            let (block, _) = layout.block(&[(0, &item(0, "a", payload.as_bytes()))]);
            let logged = Vec::from_iter(warnings.logged.lock().unwrap().clone());
            assert_eq!(logged.len(), usize::from(!expected.is_empty()), "{payload}: {logged:?}");
            assert!(logged.concat().contains(expected), "{payload}: {logged:?}");
            assert_eq!((block.row_count(), block.incomplete_count), (1, is_incomplete.into()), "{payload}");
        }
    }
}
