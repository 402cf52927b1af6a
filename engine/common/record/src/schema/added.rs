//! The part of a schema that describes the fields that extraction and lookups add.

use super::{Kind, Schema, shown};
use crate::value::FieldId;

/// The steps that read a record's fields, in their order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Phase {
    Filter,
    Summaries,
    /// The topic and the payload.
    #[default]
    Render,
}

/// The names that an extraction rule can produce.
#[derive(Clone, Debug)]
pub enum Extractable {
    /// One name, which gets a suffix if it repeats.
    Name(String),
    /// Any name with this prefix.
    Prefix(String),
}

impl Extractable {
    fn includes(&self, name: &str) -> bool {
        let is_suffix = |rest: &str| rest.strip_prefix('_').is_some_and(|number| number.parse::<u16>().is_ok());
        match self {
            Self::Name(own) => name.strip_prefix(own).is_some_and(|rest| rest.is_empty() || is_suffix(rest)),
            Self::Prefix(prefix) => name.len() > prefix.len() && name.starts_with(prefix),
        }
    }
}

impl Schema {
    /// Ends the list of built-in fields. `reserved` names further members that the decoder's payloads can have.
    pub fn end_built_in(&mut self, reserved: &'static [&'static str]) {
        (self.fixed_count, self.reserved) = (self.fields.len(), reserved);
    }

    pub fn built_in_names(&self) -> impl Iterator<Item = &str> {
        self.names().take(self.fixed_count).chain(self.reserved.iter().copied())
    }

    /// Adds a field that the configuration names. No sender can supply it.
    pub fn declare(&mut self, name: &str, kind: Kind) -> Result<FieldId, String> {
        if !is_word(name) {
            let rule = "a letter, then up to 63 letters, digits and underscores";
            return Err(format!("`{}` must be a field name: {rule}", shown(name)));
        }
        if self.names().chain(self.built_in_names()).chain(self.extracted_names()).any(|known| known == name) {
            return Err(format!("`{name}` is already a field; choose another name"));
        }
        let field = self.push(name, kind)?;
        self.declared.push(field);
        Ok(field)
    }

    pub fn has_added_fields(&self) -> bool {
        !self.declared.is_empty() || !self.extractable.is_empty()
    }

    /// Returns whether a stage supplies the field, at least for some records.
    pub fn is_added(&self, field: FieldId) -> bool {
        self.declared.contains(&field) || self.is_extracted(field)
    }

    pub fn is_extracted(&self, field: FieldId) -> bool {
        field >= self.fixed_count && !self.declared.contains(&field) && self.can_extract(&self.fields[field].0)
    }

    pub(super) fn can_extract(&self, name: &str) -> bool {
        self.extractable.iter().any(|names| names.includes(name)) && !self.reserved.contains(&name)
    }

    /// Returns the extracted names that the configuration lists.
    pub(super) fn extracted_names(&self) -> impl Iterator<Item = &str> + Clone {
        self.extractable.iter().filter_map(|names| match names {
            Extractable::Name(name) => Some(name.as_str()),
            Extractable::Prefix(_) => None,
        })
    }

    /// Records that `field` must have its value before `phase`.
    pub fn use_in(&mut self, field: FieldId, phase: Phase) {
        self.first_uses.resize(self.fields.len(), Phase::Render);
        self.first_uses[field] = self.first_uses[field].min(phase);
    }

    /// Returns the first phase that reads `field`.
    pub fn first_use(&self, field: FieldId) -> Phase {
        self.first_uses.get(field).copied().unwrap_or(Phase::Render)
    }
}

/// Returns whether `name` can be the name of a field that the configuration adds.
pub fn is_word(name: &str) -> bool {
    name.starts_with(|first: char| first.is_ascii_alphabetic())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
        && name.len() <= 64
}
