//! Separates a series' name from its tags, in all styles that clients use.

use std::borrow::Cow;
use std::ops::Range;

use eventstream_record::canonical::with_sorted_tags;

use super::SERIES_BYTES_MAX;

/// Locates the tags inside a name. The first marker decides their style.
fn tags_in(name: &[u8]) -> Option<Range<usize>> {
    let start = memchr::memchr3(b',', b'#', b'[', name)? + 1;
    match (name[start - 1], memchr::memchr(b']', &name[start..])) {
        (b'[', Some(length)) => Some(start..start + length),
        _ => Some(memchr::memchr2(b',', b'#', name)? + 1..name.len()),
    }
}

/// Calls `read` with a name whose tags are sorted. A list with an item that is not `key=value` keeps its order.
pub(super) fn with_sorted_name<T>(name: &[u8], read: impl FnOnce(&[u8]) -> T) -> T {
    let are_pairs = |tags: &Range<usize>| name[tags.clone()].split(|&byte| byte == b',').all(|tag| tag.contains(&b'='));
    let mut buffer;
    read(match tags_in(name).filter(|tags| name.len() <= SERIES_BYTES_MAX && are_pairs(tags)) {
        None => name,
        Some(Range { start, end }) => {
            buffer = [0; SERIES_BYTES_MAX];
            let length = with_sorted_tags(&name[start..end], |sorted| {
                [&name[..start], sorted, &name[end..]].iter().fold(0, |length, part| {
                    buffer[length..][..part.len()].copy_from_slice(part);
                    length + part.len()
                })
            });
            &buffer[..length]
        }
    })
}

/// Returns the name without tags, and the key and value of each tag. A tag without a value has an empty one.
///
/// `tags` is the DogStatsD list. The name may have more, in the style of InfluxDB (`name,a=1`), Librato (`name#a=1`) or
/// SignalFx (`name[a=1]`).
pub fn split_tags<'a>(name: &'a str, tags: &'a str) -> (Cow<'a, str>, impl Iterator<Item = (&'a str, &'a str)>) {
    let (name, in_name) = match tags_in(name.as_bytes()) {
        None => (Cow::Borrowed(name), ""),
        Some(tags) if tags.end == name.len() => (Cow::Borrowed(&name[..tags.start - 1]), &name[tags]),
        Some(tags) => (Cow::Owned([&name[..tags.start - 1], &name[tags.end + 1..]].concat()), &name[tags]),
    };
    let pairs =
        |list: &'a str, separator: char| list.split(',').map(move |tag| tag.split_once(separator).unwrap_or((tag, "")));
    let listed = pairs(tags, ':').map(|(key, value)| (key.trim_start_matches('#'), value));
    (name, listed.chain(pairs(in_name, '=')).filter(|(key, _)| !key.is_empty()))
}
