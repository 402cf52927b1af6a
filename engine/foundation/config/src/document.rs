//! Parses YAML text into a tree of values.

use eventstream_text::yaml;
pub(super) use eventstream_text::yaml::{Entry, Node, Value, shown};

use super::error::ConfigError;

pub(super) fn located(yaml::Error { at, key, message }: yaml::Error) -> ConfigError {
    ConfigError { at: Some(at), key, message }
}

/// Parses a single YAML document. Also returns a warning about its first tag, which is usually a value without quotes.
pub(super) fn parse(text: &str) -> Result<(Node<'_>, Option<yaml::Error>), ConfigError> {
    match eventstream_settings::parse(text, false) {
        Ok(document) => Ok((document, None)),
        Err(error) => {
            let message = "a word that starts with `!` is a YAML tag, and not part of the value; quote the value, \
                           or write `http:` for `!http`";
            let document = eventstream_settings::parse(text, true).map_err(located)?;
            Ok((document, Some(yaml::Error { message: message.to_owned(), ..error })))
        }
    }
}

/// Parses a document in which an ignored tag could grant a permission.
pub(super) fn parse_without_tags(text: &str) -> Result<Node<'_>, ConfigError> {
    eventstream_settings::parse(text, false).map_err(located)
}
