//! Parses YAML text into a tree of values, within the engine's limits.
//!
//! Anchors, aliases, merge keys and several documents are refused: a configuration needs none of them, and without
//! them the size of the tree is bounded by the size of the text.

use serde_saphyr::options::{DuplicateKeyPolicy, MergeKeyPolicy};

use super::error::{ConfigError, Position};
use super::topics::TOPICS_MAX;
use crate::text::yaml;
pub(super) use crate::text::yaml::{Entry, Node, Value, shown};

/// Largest text that is parsed: a full topic table with names of the default limit.
pub(super) const TEXT_BYTES_MAX: usize = 512 << 20;

/// The deepest key is at level 4. Deeper text is still parsed, so that the error names the unknown key.
const DEPTH_MAX: usize = 32;

/// Parses the text of one document; an empty one is `Null`.
pub(super) fn parse(text: &str) -> Result<Node<'_>, ConfigError> {
    // A YAML reader takes its positions as 32-bit numbers, and memory for the tree is several times the text.
    if text.len() > TEXT_BYTES_MAX {
        return Err(ConfigError {
            at: Some(Position::START),
            key: String::new(),
            message: format!("{} bytes of text are more than the {TEXT_BYTES_MAX} allowed", text.len()),
        });
    }
    yaml::parse(text, options()).map_err(|yaml::Error { at, key, message }| ConfigError { at: Some(at), key, message })
}

fn options() -> serde_saphyr::Options {
    // Nodes of one topic: the map, a key and a value for each of its five keys, and as much for the three of its window.
    let nodes = TOPICS_MAX * 20;
    serde_saphyr::options! {
        budget: serde_saphyr::budget! {
            max_documents: 1,
            max_depth: DEPTH_MAX,
            flow_nesting_limit: DEPTH_MAX,
            max_nodes: nodes,
            max_events: nodes * 2,
            max_total_scalar_bytes: TEXT_BYTES_MAX,
            max_anchors: 0,
            max_aliases: 0,
        },
        merge_keys: MergeKeyPolicy::Error,
        // The typed reader reports them, with the line of the first one.
        duplicate_keys: DuplicateKeyPolicy::PassThrough,
        reject_unsupported_tags: true,
    }
}
