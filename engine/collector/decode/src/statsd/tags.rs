//! Separates a series' name from its tags, in all styles that clients use. It runs off the data path.

use std::borrow::Cow;

/// Returns the name without tags, and the key and value of each tag. A tag without a value has an empty one.
///
/// `tags` is the DogStatsD list. The name may have more, in the style of InfluxDB (`name,a=1`), Librato (`name#a=1`) or
/// SignalFx (`name[a=1]`).
pub fn split_tags<'a>(name: &'a str, tags: &'a str) -> (Cow<'a, str>, impl Iterator<Item = (&'a str, &'a str)>) {
    let brackets = name.split_once('[').and_then(|(before, rest)| Some((before, rest.split_once(']')?)));
    let (name, in_name) = match brackets {
        Some((before, (inside, after))) => (Cow::Owned([before, after].concat()), inside),
        None => {
            let (name, in_name) = name.split_once([',', '#']).unwrap_or((name, ""));
            (Cow::Borrowed(name), in_name)
        }
    };
    let pairs =
        |list: &'a str, separator: char| list.split(',').map(move |tag| tag.split_once(separator).unwrap_or((tag, "")));
    let listed = pairs(tags, ':').map(|(key, value)| (key.trim_start_matches('#'), value));
    (name, listed.chain(pairs(in_name, '=')).filter(|(key, _)| !key.is_empty()))
}
