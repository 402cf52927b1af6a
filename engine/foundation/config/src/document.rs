//! Parses YAML text into a tree of values.

use eventstream_text::yaml;
pub(super) use eventstream_text::yaml::{Entry, Node, Value, shown};

/// Parses a single YAML document. Also returns a warning about its first tag, which is usually a value without quotes.
pub(super) fn parse(text: &str) -> Result<(Node<'_>, Option<yaml::Error>), yaml::Error> {
    match eventstream_settings::parse(text, false) {
        Ok(document) => Ok((document, None)),
        Err(error) => {
            let message = "a word that starts with `!` is a YAML tag, and not part of the value; quote the value, \
                           or write `http:` for `!http`";
            let document = eventstream_settings::parse(text, true)?;
            Ok((document, Some(yaml::Error { message: message.to_owned(), ..error })))
        }
    }
}
