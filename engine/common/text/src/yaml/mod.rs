//! Parses YAML configuration files into a tree of values with source positions.
//!
//! Variables are expanded in the parsed tree, so their contents cannot change the file's structure.
//!
//! **Invariant**: an error never quotes a line of the file, the value of a variable, or text that looks like a
//! credential.

mod hint;
mod parse;
mod tree;
mod typed;
mod variables;

pub use hint::value_hint;
pub use parse::parse;
pub use tree::{Entry, Error, Node, Position, Text, Value, shown};
pub use typed::typed;
pub use variables::{Lookup, environment, expand, unset_message};
