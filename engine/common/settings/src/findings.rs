//! Collects errors and key positions while a document is read.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;

use eventstream_text::yaml::{Error, Position};

/// Maximum number of errors to keep. Further errors are only counted.
const ERRORS_MAX: usize = 50;

/// The errors and key positions collected for one document. Shared by the readers of all sections, which run on a
/// single thread.
#[derive(Default)]
pub struct Findings {
    errors: RefCell<Vec<Error>>,
    omitted_count: Cell<usize>,
    /// Position of each key, used to report conflicts between keys. Topic entries are omitted, because they are never
    /// part of such a conflict.
    positions: RefCell<HashMap<String, Position>>,
}

impl Findings {
    pub fn error(&self, at: Position, key: impl Into<String>, message: impl Into<String>) {
        let mut errors = self.errors.borrow_mut();
        if errors.len() < ERRORS_MAX {
            errors.push(Error { at, key: key.into(), message: message.into() });
        } else {
            self.omitted_count.update(|count| count + 1);
        }
    }

    /// Reports a conflict between `keys`, at the position of whichever appears last in the file.
    pub fn conflict(&self, keys: &[&str], message: impl Into<String>) {
        let blamed = keys.iter().filter_map(|key| Some((*self.positions.borrow().get(*key)?, *key))).max();
        // Defaults never conflict with each other, so at least one of the keys is in the file.
        let (at, key) = blamed.unwrap_or((Position::START, keys.first().copied().unwrap_or_default()));
        self.error(at, key, message);
    }

    /// Records the position of a key's value.
    pub(crate) fn place(&self, path: String, at: Position) {
        self.positions.borrow_mut().insert(path, at);
    }

    pub(crate) fn remove_place(&self, path: &str) {
        self.positions.borrow_mut().remove(path);
    }

    pub fn is_clean(&self) -> bool {
        self.errors.borrow().is_empty()
    }

    /// Returns the errors in file order, and the number of further errors.
    pub fn into_errors(self) -> (Vec<Error>, usize) {
        let mut errors = self.errors.into_inner();
        errors.sort_by_key(|error| error.at);
        (errors, self.omitted_count.get())
    }

    pub fn into_positions(self) -> HashMap<String, Position> {
        self.positions.into_inner()
    }
}
