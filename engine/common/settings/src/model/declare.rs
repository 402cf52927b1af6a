//! The parts of a declaration.

use crate::{Described, Item, Mapping, Shape, Written};

/// The allowed values of a key, and their conversion from and to a field of type `T`.
pub trait Kind<T: Clone> {
    /// Whether the field appears in the file.
    const IS_KEY: bool = true;

    /// Reads a value, or reports why it is invalid. A mapping takes its missing keys from `default`.
    fn read(&self, item: &Item<'_>, default: Option<&T>) -> Option<T>;

    /// Returns the value as a file would have it.
    fn write(&self, value: &T) -> Written;

    /// Describes the allowed values.
    fn shape(&self, default: Option<&T>) -> Shape;

    /// Copies the parts of `new` that a reload applies. If the key itself is live, that is all of it.
    fn reload(&self, running: &mut T, new: &T, is_live: bool) {
        if is_live {
            *running = new.clone();
        }
    }
}

/// A struct whose fields are keys. Implemented by [`settings!`](crate::settings).
pub trait Settings: Clone {
    /// Returns the defaults, with placeholders for required keys.
    fn initial() -> Self;
    fn read_keys(&mut self, mapping: &Mapping<'_>);
    fn write_keys(&self) -> Vec<(&'static Key, Written)>;
    fn describe_keys(&self) -> Vec<Described>;
    /// Copies the live keys from `new`.
    fn reload_keys(&mut self, new: &Self);
}

/// A requirement that a key has of the mapping that contains it.
#[derive(Clone, Copy)]
pub struct Condition {
    pub holds: fn(&Item<'_>) -> bool,
    /// Returns the error message, which continues "This key".
    pub message: fn() -> String,
}

/// The name, help text and options of a key.
#[derive(Clone, Copy)]
pub struct Key {
    pub(crate) name: &'static str,
    pub(crate) help: &'static str,
    pub(crate) if_missing: Option<&'static str>,
    pub(crate) default_text: Option<&'static str>,
    pub(crate) condition: Option<Condition>,
    pub(crate) is_flat: bool,
    pub(crate) is_sparse: bool,
    pub is_live: bool,
    pub is_early: bool,
}

impl Key {
    pub const fn new(name: &'static str, help: &'static str) -> Self {
        let (if_missing, default_text, condition) = (None, None, None);
        let [is_flat, is_sparse, is_live, is_early] = [false; 4];
        Self { name, help, if_missing, default_text, condition, is_flat, is_sparse, is_live, is_early }
    }

    /// Makes a reload apply the key, and all keys within it.
    pub const fn live(self) -> Self {
        Self { is_live: true, ..self }
    }

    /// Makes it an error to omit the key. Its default is then only a placeholder.
    pub const fn required(self) -> Self {
        self.if_missing("is missing")
    }

    /// Like [`Self::required`], with a specific message.
    pub const fn if_missing(self, message: &'static str) -> Self {
        Self { if_missing: Some(message), ..self }
    }

    /// Describes a default that depends on other keys or on the environment.
    pub const fn defaults_to(self, text: &'static str) -> Self {
        Self { default_text: Some(text), ..self }
    }

    /// Makes it an error to set the key unless `condition` holds.
    pub const fn only(self, condition: Condition) -> Self {
        Self { condition: Some(condition), ..self }
    }

    /// Puts the keys of a section directly into the enclosing mapping.
    pub const fn flat(self) -> Self {
        Self { is_flat: true, ..self }
    }

    /// Omits the key from a printed configuration if it has its default value.
    pub const fn sparse(self) -> Self {
        Self { is_sparse: true, ..self }
    }

    /// Reads the key first, so that keys declared above it can name it in `using`.
    pub const fn early(self) -> Self {
        Self { is_early: true, ..self }
    }
}
