//! Parses and reads whole documents. The engine and the gateway accept the same YAML.

use eventstream_text::yaml::{self, Error, Lookup, Node, Position};
use serde_saphyr::options::DuplicateKeyPolicy;

use crate::{Findings, Item, Kind, Settings, section};

/// Maximum document size, in bytes. This fits a full topic table with names of the default maximum length.
pub const TEXT_BYTES_MAX: usize = 512 << 20;
/// Maximum number of nodes. Each of a million topics needs up to 20.
const NODES_MAX: usize = 20_000_000;
/// Maximum nesting depth. It exceeds that of any valid key, so that the error message can name the unknown one.
const DEPTH_MAX: usize = 32;

/// Parses a single document. An empty one gives `Null`.
///
/// With `allows_tags`, `!http {…}` stands for `http: {…}`, and the tag of a scalar is ignored.
pub fn parse(text: &str, allows_tags: bool) -> Result<Node<'_>, Error> {
    // The YAML parser uses 32-bit positions, and the tree needs several times as much memory as the text.
    if text.len() > TEXT_BYTES_MAX {
        let message = format!("the file is {} bytes, but the limit is {TEXT_BYTES_MAX}", text.len());
        return Err(Error { at: Position::START, key: String::new(), message });
    }
    let options = serde_saphyr::options! {
        budget: serde_saphyr::budget! {
            max_documents: 1,
            max_depth: DEPTH_MAX,
            flow_nesting_limit: DEPTH_MAX,
            max_nodes: NODES_MAX,
            max_events: NODES_MAX * 2,
            // Only aliases can make the values larger than the text.
            max_total_scalar_bytes: text.len() + (64 << 20),
        },
        // The typed reader reports duplicates, including the line of the first occurrence.
        duplicate_keys: DuplicateKeyPolicy::PassThrough,
        reject_unsupported_tags: !allows_tags,
    };
    yaml::parse(text, options)
}

/// Reads a document that was parsed from `text`. The result is only meaningful if `findings` stays clean.
pub fn read<T: Settings>(document: &Node<'_>, text: &str, findings: &Findings) -> T {
    section().read(&Item::root(document, findings, text, false), None).unwrap_or_else(T::initial)
}

/// Expands and reads a document that may hold passwords. Returns the value and any warnings, or the first error.
pub fn read_redacted<T: Settings>(
    mut document: Node<'_>,
    text: &str,
    lookup: Lookup<'_>,
) -> Result<(T, Vec<Error>), Error> {
    let warnings = yaml::expand(&mut document, lookup);
    let findings = Findings::default();
    let value = section().read(&Item::root(&document, &findings, text, true), None).unwrap_or_else(T::initial);
    let Some(mut error) = findings.into_errors().0.into_iter().next() else { return Ok((value, warnings)) };
    error.message += &yaml::value_hint(text, error.at, &error.message);
    Err(error)
}

/// Parses one of the gateway's files, and reads it with [`read_redacted`].
pub fn parse_redacted<T: Settings>(text: &str, lookup: Lookup<'_>) -> Result<(T, Vec<Error>), Error> {
    read_redacted(parse(text, true)?, text, lookup)
}
