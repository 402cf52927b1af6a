//! Evaluates the conditions on any value of a payload, such as `* has "timeout"`, within the filter of a search.
//!
//! To the filter, each of these terms is a field that is present if the payload has the term.

use super::{TextFilter, WordFilter};
use crate::columns::ColumnReader;
use crate::filter::{Filter, Test};
use crate::schema::Term;
use crate::value::FieldId;

#[derive(Clone, Debug)]
enum Finder {
    Word(Box<WordFilter>),
    Text(Box<TextFilter>),
}

/// The terms of a filter, each with its field.
#[derive(Clone, Debug, Default)]
pub(super) struct Terms {
    all: Vec<(FieldId, Finder)>,
    /// One bit for each of their fields.
    pub(super) fields: u64,
}

/// The result of a filter's terms for one payload, with one bit for each field.
#[derive(Clone, Copy, Default)]
pub(super) struct FoundTerms {
    fields: u64,
    found: u64,
}

impl Terms {
    pub(super) fn new(terms: Vec<(FieldId, Term)>) -> Self {
        let finder = |Term { text, is_word, ignores_case }| match is_word.then(|| WordFilter::new(&text)).flatten() {
            Some(word) => Finder::Word(Box::new(word)),
            None => Finder::Text(Box::new(TextFilter::new(&text, ignores_case))),
        };
        let fields = terms.iter().map(|(field, _)| 1 << field).sum();
        Self { all: terms.into_iter().map(|(field, term)| (field, finder(term))).collect(), fields }
    }

    pub(super) fn find(&mut self, payload: &[u8]) -> FoundTerms {
        let bit = |(field, term): &mut (FieldId, Finder)| {
            let is_found = match term {
                Finder::Word(word) => word.matches(payload),
                Finder::Text(text) => text.matches(payload),
            };
            u64::from(is_found) << *field
        };
        FoundTerms { fields: self.fields, found: self.all.iter_mut().map(bit).sum() }
    }

    /// Removes the split rows that fail `filter` because of their terms alone, so that they need not be printed.
    /// Returns `None` if the columns are malformed.
    pub(super) fn select(&mut self, filter: &Filter, reader: &mut ColumnReader, rows: &mut Vec<u32>) -> Option<()> {
        let Some(last) = rows.last().filter(|_| !self.all.is_empty()) else { return Some(()) };
        let mut found = vec![0; *last as usize + 1];
        for (field, term) in &mut self.all {
            let mut having = rows.clone();
            match term {
                Finder::Word(word) => word.select(reader, &mut having, true)?,
                Finder::Text(text) => text.select(reader, &mut having)?,
            }
            having.into_iter().for_each(|row| found[row as usize] |= 1 << *field);
        }
        let of_row = |row: u32| FoundTerms { fields: self.fields, found: found[row as usize] };
        rows.retain(|row| !reader.is_split(*row) || of_row(*row).decide(filter) != Some(false));
        Some(())
    }
}

impl FoundTerms {
    /// Returns whether the payload has the term of `field`, or `None` if that is an ordinary field.
    #[inline(always)]
    pub(super) fn get(self, field: FieldId) -> Option<bool> {
        (self.fields >> field & 1 == 1).then_some(self.found >> field & 1 == 1)
    }

    /// Returns the result of `filter`, unless it depends on ordinary fields.
    pub(super) fn decide(self, filter: &Filter) -> Option<bool> {
        let known = |condition: &Filter| match condition {
            Filter::Test(field, Test::Present) => self.get(*field),
            _ => None,
        };
        if self.fields == 0 { None } else { filter.decide(&known) }
    }
}
