//! Reads YAML configuration files into a tree of values with their positions.
//!
//! The tree comes before the typed reading because variables expand in values after parsing, so that their contents cannot change the
//! file's structure. The engine reads the tree key by key, to report every mistake in one run. The gateway uses [`deserialize`].
//!
//! **Invariant**: an error never quotes a line of the file, the value of a variable, or text that looks like a credential.

mod hint;
mod parse;
mod tree;
mod typed;
mod variables;

pub use hint::value_hint;
pub use parse::parse;
pub use tree::{Entry, Error, Node, Position, Text, Value, shown};
pub use typed::deserialize;
pub use variables::{Lookup, environment, expand, unset_message};
