//! Configuration errors, with their location, key and allowed values.

use std::fmt;

use eventstream_settings::Findings;
pub use eventstream_text::yaml::Position;
use eventstream_text::yaml::{Error, value_hint};

/// A single error in a configuration file, with its location.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigError {
    /// Position in the file, or `None` if the file could not be read.
    pub at: Option<Position>,
    /// Dotted path of the key. Empty if the text is not a valid YAML mapping.
    pub key: String,
    /// Description of the problem, without the file, position and key.
    pub message: String,
}

/// All errors in one file, in file order. They are printed one per line.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub struct ConfigErrors {
    /// Name of the file, as printed before each error.
    pub file: String,
    /// Errors in the order of their position in the file.
    pub errors: Vec<ConfigError>,
    /// Number of additional errors that were not kept. A list of a million topics can produce a million errors.
    pub omitted: usize,
}

impl From<Error> for ConfigError {
    fn from(Error { at, key, message }: Error) -> Self {
        Self { at: Some(at), key, message }
    }
}

impl ConfigErrors {
    pub(super) fn single(file: &str, error: impl Into<ConfigError>) -> Self {
        Self { file: file.to_owned(), errors: vec![error.into()], omitted: 0 }
    }

    /// Returns an error about the file as a whole.
    pub(super) fn without_position(file: &str, message: String) -> Self {
        Self::single(file, ConfigError { at: None, key: String::new(), message })
    }

    pub(super) fn of(findings: Findings, file: &str) -> Self {
        let (errors, omitted) = findings.into_errors();
        Self { file: file.to_owned(), errors: errors.into_iter().map(ConfigError::from).collect(), omitted }
    }

    /// Appends a hint about the likely cause to each error, if its line in `text` suggests one.
    pub(super) fn with_hints(mut self, text: &str) -> Self {
        for ConfigError { at, message, .. } in &mut self.errors {
            *message += &at.map(|at| value_hint(text, at, message)).unwrap_or_default();
        }
        self
    }
}

impl fmt::Display for ConfigErrors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, error) in self.errors.iter().enumerate() {
            if index > 0 {
                f.write_str("\n")?;
            }
            write!(f, "{}:", self.file)?;
            if let Some(at) = error.at {
                write!(f, "{}:{}:", at.line, at.column)?;
            }
            if !error.key.is_empty() {
                write!(f, " {}:", error.key)?;
            }
            write!(f, " {}", error.message)?;
        }
        if self.omitted > 0 {
            write!(f, "\n{}: and {} more errors", self.file, self.omitted)?;
        }
        Ok(())
    }
}
