//! Matches the most common filters, a short prefix and `#`, with one comparison and without a call.

use eventstream_broadcast::writer::Record;
use eventstream_storage::TopicFilter;

const BYTES_MAX: usize = size_of::<u128>();

/// The levels of a filter before its `#`, each with its slash.
pub(super) struct Prefix {
    text: u128,
    mask: u128,
    bytes: usize,
}

impl Prefix {
    /// Returns `None` for any other kind of filter.
    pub fn of(filter: &TopicFilter) -> Option<Self> {
        let prefix = filter.as_str().strip_suffix('#').filter(|it| it.len() <= BYTES_MAX && !it.contains('+'))?;
        let mask = u128::MAX.unbounded_shr(8 * (BYTES_MAX - prefix.len()) as u32);
        Some(Self { text: padded(prefix.as_bytes()), mask, bytes: prefix.len() })
    }

    #[inline(always)]
    pub fn matches(&self, record: &Record<'_>) -> bool {
        let start = record.body.first_chunk().map_or_else(|| padded(record.body), |start| u128::from_le_bytes(*start));
        let difference = (start ^ self.text) & self.mask;
        let topic_bytes = usize::from(record.topic_bytes);
        if topic_bytes >= self.bytes {
            // `#` does not match a topic that starts with `$`.
            return difference == 0 && (self.bytes > 0 || start as u8 != b'$' || topic_bytes == 0);
        }
        std::hint::cold_path();
        // `a/#` also matches `a`.
        topic_bytes + 1 == self.bytes && difference & self.mask >> 8 == 0
    }
}

#[inline(always)]
fn padded(bytes: &[u8]) -> u128 {
    std::hint::cold_path();
    bytes.iter().rev().fold(0, |padded, byte| padded << 8 | u128::from(*byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns every text of one to three of these levels.
    fn texts(levels: &[&str]) -> Vec<String> {
        let mut texts = Vec::from_iter(levels.iter().map(|level| (*level).to_owned()));
        for index in 0..levels.len() + levels.len().pow(2) {
            let parent = texts[index].clone();
            texts.extend(levels.iter().map(|level| format!("{parent}/{level}")));
        }
        texts
    }

    #[test]
    fn it_agrees_with_the_filter_even_if_the_payload_continues_the_topic() {
        let filters = texts(&["md", "", "$md", "fourteen-bytes", "+", "#"]);
        let filters = filters.iter().filter_map(|text| TopicFilter::parse(text).ok());
        let prefixes = Vec::from_iter(filters.filter_map(|filter| Some((Prefix::of(&filter)?, filter))));
        assert_eq!(prefixes.len(), 16);
        for (prefix, filter) in prefixes {
            for topic in texts(&["md", "mdx", "", "$md", "fourteen-bytes"]) {
                for payload in ["", "$", "/fourteen-bytes/md", "md/md/md/md/md/md"] {
                    let body = format!("{topic}{payload}");
                    let record =
                        Record { body: body.as_bytes(), topic_bytes: topic.len() as u16, id: None, arrival_ns: 0 };
                    assert_eq!(
                        prefix.matches(&record),
                        filter.matches(topic.as_bytes()),
                        "{filter:?}, {topic}, {payload}"
                    );
                }
            }
        }
    }
}
