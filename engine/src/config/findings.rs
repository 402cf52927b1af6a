//! Collects errors and key positions while a document is read.

use std::cell::RefCell;
use std::collections::HashMap;

use super::error::{ConfigError, ConfigErrors, Position};
use super::places::Places;

/// Maximum number of errors to keep. Further errors are only counted.
const ERRORS_MAX: usize = 50;

/// The errors and key positions collected for one document. Shared by the readers of all sections, which run on a
/// single thread.
#[derive(Default)]
pub(super) struct Findings {
    state: RefCell<State>,
}

#[derive(Default)]
struct State {
    errors: Vec<ConfigError>,
    omitted: usize,
    /// Position of each key, used to report conflicts between keys. Topic entries are omitted, because they are never
    /// part of such a conflict.
    positions: HashMap<String, Position>,
    /// Every known key with its allowed values.
    #[cfg(test)]
    keys: Vec<(String, String)>,
}

impl Findings {
    pub fn error(&self, at: Position, key: impl Into<String>, message: impl Into<String>) {
        let mut state = self.state.borrow_mut();
        if state.errors.len() < ERRORS_MAX {
            let error = ConfigError { at: Some(at), key: key.into(), message: message.into() };
            state.errors.push(error);
        } else {
            state.omitted += 1;
        }
    }

    /// Reports a conflict between `keys`, at the position of whichever appears last in the file.
    pub fn conflict(&self, keys: &[&str], message: impl Into<String>) {
        let blamed = {
            let state = self.state.borrow();
            keys.iter().filter_map(|key| Some((*state.positions.get(*key)?, *key))).max()
        };
        // Defaults never conflict with each other, so at least one of the keys is in the file.
        let (at, key) = blamed.unwrap_or((Position::START, keys.first().copied().unwrap_or_default()));
        self.error(at, key, message);
    }

    /// Records the position of a key's value.
    pub fn place(&self, path: String, at: Position) {
        self.state.borrow_mut().positions.insert(path, at);
    }

    /// Records a known key and its allowed values.
    #[cfg(test)]
    pub fn key(&self, path: String, allowed: String) {
        self.state.borrow_mut().keys.push((path, allowed));
    }

    pub fn is_clean(&self) -> bool {
        self.state.borrow().errors.is_empty()
    }

    pub fn into_errors(self, file: &str) -> ConfigErrors {
        let State { mut errors, omitted, .. } = self.state.into_inner();
        errors.sort_by_key(|error| error.at);
        ConfigErrors { file: file.to_owned(), errors, omitted }
    }

    pub fn into_places(self, file: &str) -> Places {
        Places::of_file(file, self.state.into_inner().positions)
    }

    #[cfg(test)]
    pub fn into_keys(self) -> Vec<(String, String)> {
        self.state.into_inner().keys
    }
}
