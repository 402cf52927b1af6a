//! Recognizes the payloads that this crate has rendered, by their leading keys.

use std::collections::BTreeSet;

use memchr::{memchr, memmem};

use crate::rows::Window;
use crate::time;

/// Maximum number of summaries that a sum tells apart, and of key names for each. It bounds the work per row.
const TRACKED_MAX: usize = 32;

/// The text with which a summary row or a statsd series starts.
pub(crate) const ROW_START: &[u8] = b"{\"start\":";

/// Splits off a leading string member. `key` includes the punctuation around the name.
fn member<'a>(text: &'a [u8], key: &[u8]) -> Option<(&'a [u8], &'a [u8])> {
    let text = text.strip_prefix(key)?.strip_prefix(b"\"")?;
    let end = memchr(b'"', text)?;
    Some((&text[..end], &text[end + 1..]))
}

/// Splits a summary row or a statsd series into its start, its end, and the other members.
fn windowed(payload: &[u8]) -> Option<[&[u8]; 3]> {
    let (start, rest) = member(payload, ROW_START)?;
    let (end, rest) = member(rest, b",\"end\":")?;
    Some([start, end, rest])
}

fn has(text: &[u8], part: &[u8]) -> bool {
    memmem::find(text, part).is_some()
}

/// Returns whether `payload` is a syslog message, a flow, a statsd series or a summary row.
pub(crate) fn is_decoded(payload: &[u8]) -> bool {
    let Some((_, rest)) = member(payload, b"{\"source\":") else {
        return windowed(payload).is_some_and(|[.., rest]| has(rest, b",\"count\":") || has(rest, b",\"type\":"));
    };
    match member(rest, b",\"format\":") {
        // A configured element can replace any later field.
        Some((format, _)) => matches!(format, b"netflow5" | b"netflow9" | b"ipfix" | b"sflow5"),
        None => member(rest, b",\"time\":").map_or(rest, |(_, rest)| rest).starts_with(b",\"facility\":"),
    }
}

/// Returns whether `payload` is a summary row.
pub(crate) fn is_row(payload: &[u8]) -> bool {
    // A statsd timer has a count too.
    windowed(payload).is_some_and(|[.., rest]| has(rest, b",\"count\":") && !has(rest, b",\"min\":"))
}

/// Returns the window of a summary row, which is partial only if it may lack traffic. An alert has the fields of a row,
/// but is an event of its own time.
#[inline]
pub fn row_window(payload: &[u8]) -> Option<Window> {
    let [start, end, rest] = windowed(payload).filter(|_| is_row(payload) && !has(payload, b",\"alert_state\":"))?;
    let window = window(time::rfc3339(start)?, time::rfc3339(end)?, has(rest, b",\"partial\":true"))?;
    Some(Window { is_partial: window.is_partial && !has(rest, b",\"lossless\":true"), ..window })
}

/// Returns the window of a row with these times, unless no summary can have it.
pub(crate) fn window(start_ns: i64, end_ns: i64, is_partial: bool) -> Option<Window> {
    // An application's events can have the same fields, but a whole window starts at a multiple of its length.
    let is_window = || is_partial || start_ns.checked_rem(end_ns - start_ns) == Some(0);
    ((0..=end_ns).contains(&start_ns) && is_window()).then_some(Window { start_ns, end_ns, is_partial })
}

/// Returns whether the text around the values of a payload is that of an ordinary summary row, which is neither
/// `partial` nor `other`, and cannot be taken for a flow.
pub(crate) fn is_plain_row(fragments: &[&[u8]]) -> bool {
    let has_key = |key: &[u8]| fragments.iter().any(|fragment| has(fragment, key));
    let unusual: [&[u8]; 5] = [b"\"min\"", b"\"alert_state\"", b"\"partial\"", b"\"other\"", b"\"format\""];
    fragments.starts_with(&[ROW_START, b",\"end\":"]) && has_key(b",\"count\":") && !unusual.into_iter().any(has_key)
}

/// Returns whether a summary row holds the keys that have no row of their own.
pub(crate) fn is_other(row: &[u8]) -> bool {
    has(row, b",\"other\":true")
}

/// Returns the names and values of a row's keys, which precede its count.
fn keys(members: &str) -> impl Iterator<Item = (&str, &str)> {
    members.split(",\"").filter_map(|member| member.split_once("\":")).take_while(|(name, _)| *name != "count")
}

/// Returns whether a level of a row's topic may come from a key. Topics have `_` for absent values and some characters.
fn is_from_key(level: &str, members: &str) -> bool {
    let first_word = |(_, value): (&str, &str)| {
        let word = value.trim_start_matches('"').split(|letter: char| !letter.is_ascii_alphanumeric()).next();
        word.is_some_and(|word| level.contains(&word[..word.len().min(16)]))
    };
    level.starts_with('_') || level.ends_with('_') || keys(members).any(first_word)
}

/// The rows that appear to come from one summary.
struct RowGroup {
    /// The topic and the members of the first row.
    topic: String,
    members: String,
    /// The keys of all rows, because each row omits its absent ones.
    key_names: BTreeSet<String>,
}

impl RowGroup {
    /// Returns whether one template can have produced both this group's topic and that of a row.
    fn includes(&self, topic: &str, members: &str) -> bool {
        let fits = |(own, other)| own == other || is_from_key(own, &self.members) && is_from_key(other, members);
        let (own, other) = (self.topic.split('/'), topic.split('/'));
        own.clone().count() == other.clone().count() && own.zip(other).all(fits)
    }
}

/// Detects a sum over events that describe the same traffic more than once.
#[derive(Default)]
pub(crate) struct Overlap {
    pub(crate) has_records: bool,
    has_rows: bool,
    groups: Vec<RowGroup>,
    /// The length of the first complete window.
    length_ns: Option<i64>,
    has_several_lengths: bool,
}

impl Overlap {
    /// Examines a [row](is_row) that contributes to the sum.
    pub(crate) fn add_row(&mut self, topic: &[u8], payload: &[u8]) {
        let Some([start, end, rest]) = windowed(payload) else { return };
        self.has_rows = true;
        let times = time::rfc3339(start).zip(time::rfc3339(end)).filter(|_| !has(rest, b",\"partial\":true"));
        if let Some(length_ns) = times.map(|(start_ns, end_ns)| end_ns.saturating_sub(start_ns)) {
            self.has_several_lengths |= length_ns != *self.length_ns.get_or_insert(length_ns);
        }
        if let (Ok(topic), Ok(members)) = (str::from_utf8(topic), str::from_utf8(rest))
            && !is_other(rest)
        {
            self.add_keys(topic, members);
        }
    }

    fn add_keys(&mut self, topic: &str, members: &str) {
        let index = self.groups.iter().position(|group| group.includes(topic, members)).unwrap_or(self.groups.len());
        if index == self.groups.len() && index < TRACKED_MAX {
            self.groups.push(RowGroup { topic: topic.into(), members: members.into(), key_names: BTreeSet::new() });
        }
        let Some(RowGroup { key_names, .. }) = self.groups.get_mut(index) else { return };
        for (name, _) in keys(members) {
            if key_names.len() < TRACKED_MAX && !key_names.contains(name) {
                key_names.insert(name.into());
            }
        }
    }

    /// Returns a message if the sum has both records and rows, which may be their own.
    pub(crate) fn omission(&self) -> Option<&'static str> {
        (self.has_records && self.has_rows).then_some(
            "the sum mixes summary rows with records, so it may count traffic twice; narrow the topics, or group by \
             `topic`",
        )
    }

    pub(crate) fn warning(&self) -> Option<String> {
        let has_different_keys = self.groups.windows(2).any(|pair| pair[0].key_names != pair[1].key_names);
        let message = "the sum mixes the rows of different summaries, so it may count traffic twice; narrow the \
                       topics, or group by `topic`";
        (self.has_several_lengths || has_different_keys).then(|| message.to_owned())
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_a_partial_row_can_start_at_any_time() {
        for (second, rest, is_row) in [(30, "", true), (27, r#","partial":true"#, true), (27, "", false)] {
            let row =
                format!(r#"{{"start":"1970-01-01T00:16:{second}Z","end":"1970-01-01T00:16:40Z","count":1{rest}}}"#);
            assert_eq!(super::row_window(row.as_bytes()).is_some(), is_row, "{row}");
        }
    }
}
