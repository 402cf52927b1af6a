//! Parses YAML text into a tree of values, enforcing size limits.
//!
//! Anchors, aliases, merge keys and multiple documents are rejected. A configuration does not need them, and without
//! them the size of the tree is bounded by the size of the text.

use eventstream_text::yaml;
pub(super) use eventstream_text::yaml::{Entry, Node, Value, shown};
use serde_saphyr::options::{DuplicateKeyPolicy, MergeKeyPolicy};

use super::error::{ConfigError, Position};
use super::topics::TOPICS_MAX;

/// Maximum document size, in bytes. This fits a full topic table with names of the default maximum length.
pub(super) const TEXT_BYTES_MAX: usize = 512 << 20;

/// Maximum nesting depth. Valid keys are at most four levels deep, but a higher limit lets the error message name the
/// unknown key.
const DEPTH_MAX: usize = 32;

/// Parses a single YAML document. An empty document gives `Null`.
#[doc(hidden)]
pub fn parse(text: &str) -> Result<Node<'_>, ConfigError> {
    // The YAML parser uses 32-bit positions, and the tree needs several times as much memory as the text.
    if text.len() > TEXT_BYTES_MAX {
        return Err(ConfigError {
            at: Some(Position::START),
            key: String::new(),
            message: format!("the file is {} bytes, but the limit is {TEXT_BYTES_MAX}", text.len()),
        });
    }
    yaml::parse(text, options()).map_err(|yaml::Error { at, key, message }| ConfigError { at: Some(at), key, message })
}

fn options() -> serde_saphyr::Options {
    // Each topic needs one node for its map, two for each of its five keys, and the same again for its three-key
    // window.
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
        // The typed reader reports duplicates, including the line of the first occurrence.
        duplicate_keys: DuplicateKeyPolicy::PassThrough,
        reject_unsupported_tags: true,
    }
}
