//! The names and types of a decoder's fields, against which filters, summaries and topics are compiled.

mod added;
mod declaration;
mod warnings;

use std::collections::BTreeMap;
use std::sync::Arc;

pub use self::added::{Extractable, Phase, is_word};
pub use self::declaration::{Declaration, SOURCE_FIELD, field_names, names_and_kinds};
pub use self::warnings::Warnings;
use crate::value::{FieldId, SOURCE};

/// Maximum number of fields in a schema.
pub(crate) const FIELDS_MAX: usize = 256;
/// The same for JSON, whose scanner keeps one bit for each.
pub(crate) const JSON_FIELDS_MAX: usize = 64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Number,
    Text,
    Address,
    Mac,
    Time,
    /// A JSON field, whose type varies between records.
    Any,
}

/// Text that any value of a payload may have.
#[derive(Clone, Debug)]
pub(crate) struct Term {
    pub(crate) text: String,
    pub(crate) is_word: bool,
    pub(crate) ignores_case: bool,
}

#[derive(Clone, Debug, Default)]
pub struct Schema {
    pub fields: Vec<(String, Kind)>,
    /// Prefix and type of the fields that are added when they are first used: JSON paths and statsd tags.
    open: Option<(&'static str, Kind)>,
    /// Number of fields that the decoder itself defines.
    fixed_count: usize,
    /// Whether `source` has been resolved.
    pub(crate) uses_source: bool,
    pub warnings: Arc<Warnings>,
    /// Members that the decoder's payloads can have, although they are not fields.
    reserved: &'static [&'static str],
    /// The added fields that the configuration names.
    pub declared: Vec<FieldId>,
    /// Each looked-up field with each field of its key, in the order of the lookups.
    pub lookup_keys: Vec<(FieldId, FieldId)>,
    pub extractable: Vec<Extractable>,
    /// The phase that is being compiled, and so uses the fields that are resolved.
    pub phase: Phase,
    first_uses: Vec<Phase>,
    /// The text of each list that a filter can name.
    pub(crate) lists: Arc<BTreeMap<String, String>>,
    /// The first doubt about each list.
    pub(crate) list_warnings: BTreeMap<String, String>,
    /// The conditions on `*`, each with the field that stands for it. Only a search allows them, because they allocate.
    pub(crate) terms: Option<Vec<(FieldId, Term)>>,
}

impl Schema {
    pub fn json() -> Self {
        Self::new(&[("source", Kind::Any)], Some(("", Kind::Any)))
    }

    pub fn new(fields: &[(&str, Kind)], open: Option<(&'static str, Kind)>) -> Self {
        Self {
            fields: fields.iter().map(|&(name, kind)| (name.to_owned(), kind)).collect(),
            open,
            fixed_count: fields.len(),
            ..Self::default()
        }
    }

    pub fn is_json(&self) -> bool {
        self.open.is_some_and(|(prefix, _)| prefix.is_empty())
    }

    pub fn resolve(&mut self, name: &str) -> Result<(FieldId, Kind), String> {
        let field = match (self.fields.iter().position(|(known, _)| known == name), self.open) {
            (Some(field), _) => field,
            (_, Some((prefix, kind))) if name.len() > prefix.len() && name.starts_with(prefix) => {
                self.push(name, kind)?
            }
            _ if self.can_extract(name) => self.push(name, Kind::Any)?,
            _ => {
                let extracted = self.extracted_names().filter(|name| !self.names().any(|known| known == *name));
                return Err(format!(
                    "unknown field `{}`; {}",
                    shown(name),
                    suggest(name, self.names().chain(extracted))
                ));
            }
        };
        self.uses_source |= field == SOURCE;
        self.use_in(field, self.phase);
        Ok((field, self.fields[field].1))
    }

    /// Resolves several names, and stops at the first error.
    pub(crate) fn resolve_all<const N: usize>(&mut self, names: [&str; N]) -> Result<[FieldId; N], String> {
        let mut fields = [0; N];
        for (field, name) in fields.iter_mut().zip(names) {
            *field = self.resolve(name)?.0;
        }
        Ok(fields)
    }

    fn push(&mut self, name: &str, kind: Kind) -> Result<FieldId, String> {
        let fields_max = if self.is_json() { JSON_FIELDS_MAX } else { FIELDS_MAX };
        if self.fields.len() >= fields_max {
            let limit = fields_max - self.fixed_count;
            return Err(format!("`{}` exceeds the limit of {limit} different fields", shown(name)));
        }
        self.fields.push((name.to_owned(), kind));
        Ok(self.fields.len() - 1)
    }

    /// Returns whether a field is the list of tags on a statsd input.
    pub(crate) fn is_tag_list(&self, field: FieldId) -> bool {
        self.open.is_some_and(|(prefix, _)| prefix.strip_suffix('.') == Some(&self.fields[field].0))
    }

    pub fn names(&self) -> impl Iterator<Item = &str> + Clone {
        self.fields.iter().map(|(name, _)| name.as_str())
    }
}

/// Proposes the closest of `known`, or lists all of them if none is close.
pub fn suggest<'a>(word: &str, known: impl Iterator<Item = &'a str> + Clone) -> String {
    let word = shown(word).to_lowercase();
    let scored = known.clone().map(|name| (strsim::jaro_winkler(&word, name), name));
    match scored.max_by(|a, b| a.0.total_cmp(&b.0)) {
        Some((score, name)) if score > 0.8 => format!("did you mean `{name}`?"),
        _ => format!("use one of {}", known.collect::<Vec<_>>().join(", ")),
    }
}

/// Shortens user text for an error message, and replaces its control characters.
pub fn shown(text: &str) -> String {
    text.chars().take(64).map(|letter| if letter.is_control() { '?' } else { letter }).collect()
}
