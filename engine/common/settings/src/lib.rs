//! Declares each configuration key once, for the engine and the gateway. Never runs on the data path.
//!
//! ```text
//! settings! {
//!     /// Limits on searches.
//!     #[derive(Clone, Debug)]
//!     pub struct Search: Default, Serialize {
//!         /// The help text.
//!         pub concurrent: u32 = 4 => range(1, 64, "searches");
//!         /// A key that is named differently from its field, and that a reload applies.
//!         pub stall as "stall_ms": Duration = Duration::from_secs(60) => range(100, 600_000, "ms"), live;
//!     }
//! }
//! ```
//!
//! A declaration has a type, a default, a [`Kind`] that defines the allowed values, and any of the options of [`Key`].
//! The reader, the printed configuration, the reload and the [`Reference`] all follow from it.
//!
//! **Invariant**: an invalid value is reported and replaced by its default, so that one pass finds all errors.
#![forbid(unsafe_code)]

mod document;
mod findings;
mod kinds;
pub mod log;
mod macros;
mod model;
mod reference;

pub use document::{TEXT_BYTES_MAX, parse, parse_redacted, read, read_redacted};
pub use findings::Findings;
pub use kinds::adapters::{Computed, convert, custom, nullable, optional, unset_or, word_or, zero_is_none};
pub use kinds::collections::{brackets, list, map, section};
pub use kinds::limit::{Limit, power_of_two, range};
pub use kinds::scalars::{Boolean, Text, Words, decimal, scalar, string, text, text_with};
pub use model::declare::{Condition, Key, Kind, Settings};
pub use model::lenient;
pub use model::reader::{Item, Mapping};
pub use model::shape::{Described, Shape};
pub use model::written::Written;
pub use reference::{Reference, keep_current};
