//! Keeps the lines of an unwritable file in order: new ones wait until the policy retries the oldest.

use foldhash::HashMap;

use super::{Errors, due_lines};
use crate::item::Item;
use crate::positions::LogPosition;

/// The position of the oldest unwritten line of each path, and the path's error.
#[derive(Default)]
pub struct FailingFiles(HashMap<String, (LogPosition, String)>);

impl FailingFiles {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the errors of the paths that a batch must not write. Forgets the paths that it retries.
    pub fn begin<'a>(&mut self, items: &'a [Item<'_>]) -> Errors<'a> {
        let mut errors = Errors::default();
        if self.is_empty() {
            return errors;
        }
        for (item, line) in due_lines(items) {
            match self.0.get(line.path) {
                Some((oldest, _)) if *oldest == item.position() => _ = self.0.remove(line.path),
                Some((_, error)) => _ = errors.entry(line.path).or_insert_with(|| error.clone()),
                None => {}
            }
        }
        errors.retain(|path, _| self.0.contains_key(*path));
        errors
    }

    /// Records the lines that a batch has left unwritten.
    pub fn note(&mut self, items: &[Item<'_>], errors: &Errors<'_>) {
        for (item, line) in due_lines(items).take_while(|_| !errors.is_empty()) {
            let Some(error) = errors.get(line.path) else { continue };
            match self.0.get_mut(line.path) {
                Some((oldest, _)) => *oldest = item.position().min(*oldest),
                None => _ = self.0.insert(line.path.to_owned(), (item.position(), error.clone())),
            }
        }
    }
}
