//! The `key` setting of an input: a field of the payload that becomes part of the topic.

use eventstream_record::topic::write_level;
use eventstream_record::writer::Writer;
use eventstream_settings::{Item, range, settings};

use super::Input;
use super::words::KeyFormat;

/// The key's placeholder in a topic.
pub const KEY_PLACEHOLDER: &str = "{key}";
/// Maximum length of a key, in the payload and in a topic.
pub const KEY_BYTES_MAX: usize = 64;
const NUMBER_BYTES_MAX: u16 = 8;

settings! {
    /// A field of the payload, which replaces `{key}` in the input's topic.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    #[non_exhaustive]
    pub struct InputKey: Serialize {
        /// Offset of the field from the start of the payload.
        pub at: u16 = 0 => range(0, 65_000, "offset in bytes");
        /// Length of the field, at most 8 for a number. If a payload is too short, its key is `_`.
        pub bytes: u16 = 8 => range(1, KEY_BYTES_MAX as u64, "bytes");
        /// Encoding of the field.
        pub format: KeyFormat = KeyFormat::Text => KeyFormat::WORDS;
    }
    then Self::check;
}

impl InputKey {
    fn check(&self, item: &Item<'_>) {
        if self.format != KeyFormat::Text && self.bytes > NUMBER_BYTES_MAX {
            item.key("bytes").error(format!("a number has at most {NUMBER_BYTES_MAX} bytes"));
        }
    }

    /// Returns the maximum length of the key in a topic.
    #[inline]
    pub fn text_bytes_max(self) -> usize {
        let bits = 8 * u32::from(self.bytes.clamp(1, NUMBER_BYTES_MAX));
        if self.format == KeyFormat::Text { self.bytes.into() } else { 1 + (u64::MAX >> (64 - bits)).ilog10() as usize }
    }

    /// Returns the key of a payload, as one level of a topic.
    #[inline]
    pub fn text<'b>(self, payload: &[u8], buffer: &'b mut [u8; KEY_BYTES_MAX]) -> &'b [u8] {
        let Some(field) = payload.get(usize::from(self.at)..usize::from(self.at) + usize::from(self.bytes)) else {
            return b"_";
        };
        let append = |number: u64, byte: &u8| number << 8 | u64::from(*byte);
        let mut digits = itoa::Buffer::new();
        let text = match self.format {
            KeyFormat::Text => without_padding(field),
            KeyFormat::BigEndian => digits.format(field.iter().fold(0, append)).as_bytes(),
            KeyFormat::LittleEndian => digits.format(field.iter().rev().fold(0, append)).as_bytes(),
        };
        let mut out = Writer::new(buffer);
        write_level(text, None, &mut out);
        let length = out.finish().unwrap_or_default();
        &buffer[..length]
    }
}

#[inline]
fn without_padding(mut field: &[u8]) -> &[u8] {
    while let [b' ' | 0, rest @ ..] | [rest @ .., b' ' | 0] = field {
        field = rest;
    }
    field
}

/// Checks that an input has both a key and its placeholder, or neither.
pub(super) fn check(input: &Input, item: &Item<'_>) {
    let has_placeholder = input.topic.as_str().contains(KEY_PLACEHOLDER);
    match (input.key.is_some(), item.has("decode")) {
        (true, true) => item.key("key").error("is only for inputs without `decode`; name a field in the topic instead"),
        (true, false) if !has_placeholder => item.key("key").error("has no effect, because the topic has no {key}"),
        (false, false) if has_placeholder && !item.has("key") => {
            item.key("topic").error("has {key}, so the input needs a `key`, such as {at: 0, bytes: 8}");
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Config;

    fn parse(keys: &str) -> Result<Config, String> {
        Config::parse(&format!("inputs: [{{udp_port: 7, format: datagram, {keys}}}]"), "c.yaml")
            .map_err(|it| it.to_string())
    }

    #[test]
    fn a_key_is_one_level_within_its_maximum_length() {
        for (key, payload, expected) in [
            ("{at: 1, bytes: 6}", &b"x ES\0 \0rest"[..], "ES"),
            ("{}", b"BRK B/+#", "BRK_B___"),
            ("{bytes: 4}", b"$\xff\xc3\xa9", "__\u{e9}"),
            ("{bytes: 2}", b"..", "_"),
            ("{bytes: 2}", b"  ", "_"),
            ("{at: 1, bytes: 2}", b"ab", "_"),
            ("{bytes: 2, format: big_endian}", &[1, 0], "256"),
            ("{bytes: 2, format: little_endian}", &[0, 0], "0"),
            ("{bytes: 3, format: little_endian}", &[1, 1, 0], "257"),
            ("{format: big_endian}", &[255; 8], "18446744073709551615"),
            ("{bytes: 64}", &[b'a'; 64], &"a".repeat(64)),
        ] {
            let config = parse(&format!("topic: 'md/{{key}}', key: {key}")).unwrap();
            config.validate().unwrap();
            let key = config.inputs[0].key.unwrap();
            assert_eq!(key.text(payload, &mut [0; KEY_BYTES_MAX]), expected.as_bytes(), "{key:?}");
            assert!(expected.len() <= key.text_bytes_max(), "{key:?}");
            assert!(config.inputs[0].topics().may_have(format!("md/{expected}").as_bytes()));
        }
    }

    #[test]
    fn an_unusable_key_is_refused() {
        for (keys, words) in [
            ("topic: 'md/{key}'", "needs a `key`"),
            ("topic: md, key: {}", "has no {key}"),
            ("topic: md, key: {}, decode: syslog", "without `decode`"),
            ("topic: '{key}', key: {bytes: 9, format: big_endian}", "at most 8 bytes"),
            ("topic: '{key}{key}{key}{key}', key: {bytes: 64}", "can expand to 256 bytes"),
        ] {
            let error = parse(keys).unwrap_err();
            assert!(error.starts_with("c.yaml:1:") && error.contains(words), "{keys}: {error}");
        }
    }
}
