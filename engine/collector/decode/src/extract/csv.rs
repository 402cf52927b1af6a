//! Reads one row of delimited values, with the quotes of RFC 4180.

use super::find;
use super::output::Output;

/// The name of a column that is not extracted.
pub(super) const SKIPPED: &str = "_";

/// Adds the columns that are not empty. A row matches if it has at least as many columns as there are `names`.
pub(super) fn row(
    text: &[u8],
    names: &[String],
    delimiter: &[u8],
    rest_name: Option<&str>,
    buffer: &mut Vec<u8>,
    out: &mut Output<'_>,
) -> Option<()> {
    let rest = names.iter().try_fold(Some(text), |rest, _| Some(column(rest?, delimiter)?.1))?;
    let mut unread = Some(text);
    for name in names {
        let value;
        (value, unread) = column(unread?, delimiter)?;
        let value = if let [b'"', inner @ .., b'"'] = value { unquote(inner, buffer) } else { value };
        if name != SKIPPED && !value.is_empty() {
            out.text(name.as_bytes(), value);
        }
    }
    if let Some((name, rest)) = rest_name.zip(rest) {
        out.temporary(name.as_bytes(), rest);
    }
    Some(())
}

/// Returns the first column with its quotes, and the further columns if there are any. Fails if a quote is not closed.
#[inline]
fn column<'a>(text: &'a [u8], delimiter: &[u8]) -> Option<(&'a [u8], Option<&'a [u8]>)> {
    let mut quoted_bytes = 0;
    // A doubled quote reads like two quoted parts in a row.
    while text.get(quoted_bytes) == Some(&b'"') {
        quoted_bytes += find(&text[quoted_bytes + 1..], b"\"")? + 2;
    }
    Some(match find(&text[quoted_bytes..], delimiter) {
        Some(at) => (&text[..quoted_bytes + at], Some(&text[quoted_bytes + at + delimiter.len()..])),
        None => (text, None),
    })
}

fn unquote<'a>(mut text: &[u8], buffer: &'a mut Vec<u8>) -> &'a [u8] {
    buffer.clear();
    while let Some(at) = find(text, b"\"\"") {
        buffer.extend_from_slice(&text[..=at]);
        text = &text[at + 2..];
    }
    buffer.extend_from_slice(text);
    buffer
}
