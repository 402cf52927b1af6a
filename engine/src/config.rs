//! Reads an engine's configuration. `docs/reference/engine.md` lists the keys.

use std::path::Path;

#[doc(inline)]
pub use eventstream_config::ConfigErrors;

/// A valid configuration. The default is that of an empty file.
#[derive(Clone, Debug, Default)]
pub struct Config(pub(crate) eventstream_config::Config);

impl Config {
    /// Reads and validates a YAML file.
    pub fn load(path: impl AsRef<Path>) -> Result<Self, ConfigErrors> {
        eventstream_config::Config::load(path).map(Self)
    }

    /// Parses and validates YAML, and expands environment variables in its values. Errors name `file_name`.
    pub fn parse(text: &str, file_name: &str) -> Result<Self, ConfigErrors> {
        eventstream_config::Config::parse(text, file_name).map(Self)
    }
}
