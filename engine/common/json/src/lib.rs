//! The JSON form of events: one object per line. [`table`] lays them out as text or CSV. This crate does no I/O.
//!
//! | writer | used by | `payload` | identifying key |
//! |---|---|---|---|
//! | [`EventLine`] | `tail`, `search`, `--text`, the admin and gateway APIs | text | |
//! | [`RecordLine`] | `log export`, `dlq` | base64 | `head` |
//! | [`Documents`] | bridges | text or JSON | `log` |
//!
//! [`ParsedLine`] reads all three. The keys, their order and their null values are released interfaces.
#![forbid(unsafe_code)]

mod documents;
mod fields;
mod read;
pub mod table;
#[cfg(test)]
mod tests;
mod values;
mod write;

pub use documents::{Documents, ToText};
pub use fields::Dialect;
pub use read::{NewEvent, ParsedLine};
pub use values::{Id, hex, hex_digits, parse_class, parse_priority};
pub use write::{EventLine, LetterReference, RecordLine, delivery_json};
