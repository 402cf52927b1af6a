//! Reads whole documents.

use eventstream_text::yaml::{self, Error, Lookup, Node};

use crate::{Findings, Item, Kind, Settings, section};

/// Reads a whole document in the [strict](crate::Dialect::Strict) dialect. The result is only meaningful if `findings`
/// stays clean.
pub fn read<T: Settings>(document: &Node<'_>, findings: &Findings) -> T {
    section().read(&Item::root(document, findings, None), None).unwrap_or_else(T::initial)
}

/// Reads a [lenient](crate::lenient) document. Returns the value and any warnings, or the first error.
pub fn parse_lenient<T: Settings>(text: &str, lookup: Lookup<'_>) -> Result<(T, Vec<Error>), Error> {
    let mut document = yaml::parse(text, serde_saphyr::Options::default())?;
    let warnings = yaml::expand(&mut document, lookup);
    let findings = Findings::default();
    let value = section().read(&Item::root(&document, &findings, Some(text)), None).unwrap_or_else(T::initial);
    let Some(mut error) = findings.into_errors().0.into_iter().next() else { return Ok((value, warnings)) };
    error.message += &yaml::value_hint(text, error.at, &error.message);
    Err(error)
}
