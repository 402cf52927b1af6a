//! Renders JSON into a fixed buffer, on the data path.
//!
//! Short pieces are written as whole words and then overwritten, which avoids variable-length copies. A write can
//! therefore fail up to [`SLACK_BYTES`] before the buffer is full. A failure is reported once, by [`Writer::finish`].

use std::fmt::{self, Write};

use crate::scalars::{self, HourCache, IPV6_WINDOW_BYTES, WINDOW_BYTES, Window, hex};
use crate::scan::{first_word, is_plain, plain_prefix};
use crate::value::Value;

/// Spare capacity that guarantees that output fits.
pub const SLACK_BYTES: usize = WINDOW_BYTES;

pub struct Writer<'a> {
    /// The unused part of the buffer. It is emptied by a failed write, so that later writes fail too.
    free: &'a mut [u8],
    /// Size of the whole buffer, or `None` after a failed write.
    capacity: Option<usize>,
}

impl<'a> Writer<'a> {
    #[inline(always)]
    pub fn new(buffer: &'a mut [u8]) -> Self {
        Self { capacity: Some(buffer.len()), free: buffer }
    }

    /// Returns the length of the output, or `None` if it did not fit.
    #[inline(always)]
    pub fn finish(self) -> Option<usize> {
        Some(self.capacity? - self.free.len())
    }

    /// Lets `write` fill the next `bytes` bytes, and keeps as many as it returns.
    #[inline(always)]
    fn advance(&mut self, bytes: usize, write: impl FnOnce(&mut [u8]) -> usize) {
        let free = std::mem::take(&mut self.free);
        if let Some(target) = free.get_mut(..bytes) {
            let used = write(target);
            self.free = &mut free[used.min(bytes)..];
        } else {
            std::hint::cold_path();
            self.capacity = None;
        }
    }

    /// Writes all of `bytes`, and keeps the first `used`.
    #[inline(always)]
    fn put(&mut self, bytes: &[u8], used: usize) {
        self.advance(bytes.len(), |target| {
            target.copy_from_slice(bytes);
            used
        });
    }

    #[inline(always)]
    pub fn raw(&mut self, bytes: &[u8]) {
        self.put(bytes, bytes.len());
    }

    /// Writes `key` and the value that `format` produces, with one bounds check for both.
    #[inline(always)]
    fn scalar(&mut self, key: &[u8], quote: &[u8], format: impl FnOnce(&mut Window) -> usize) {
        let lead_bytes = key.len() + quote.len();
        self.advance(
            lead_bytes + WINDOW_BYTES,
            #[inline(always)]
            |target| {
                let Some((lead, window)) = target.split_last_chunk_mut() else { return 0 };
                lead[..key.len()].copy_from_slice(key);
                lead[key.len()..].copy_from_slice(quote);
                // The remainder changes nothing, but removes the bounds checks.
                let length = format(window) % WINDOW_BYTES;
                window[length..][..quote.len()].copy_from_slice(quote);
                lead_bytes + length + quote.len()
            },
        );
    }

    /// Writes `key` and the value that `write` produces, whose length has no small limit.
    #[inline(always)]
    fn long(&mut self, key: &[u8], quote: &[u8], write: impl FnOnce(&mut Writer<'_>)) {
        self.raw(key);
        self.raw(quote);
        // A writer of its own lets this one stay in registers, although `write` is not inlined.
        let mut inner = Writer { free: std::mem::take(&mut self.free), capacity: self.capacity };
        write(&mut inner);
        *self = inner;
        self.raw(quote);
    }

    #[inline(always)]
    fn ipv4(&mut self, key: &[u8], quote: &[u8], address: u32) {
        self.scalar(
            key,
            quote,
            #[inline(always)]
            |out| scalars::ipv4(out, address),
        );
    }

    #[inline(always)]
    fn ipv6(&mut self, address: u128) {
        let bytes = address.to_be_bytes();
        if let Some(window) = self.free.first_chunk_mut() {
            let length = scalars::ipv6(window, &bytes);
            return self.advance(length, |_| length);
        }
        // The window is larger than the slack, so a short address may still fit.
        std::hint::cold_path();
        let mut window = [0; IPV6_WINDOW_BYTES];
        let length = scalars::ipv6(&mut window, &bytes);
        self.raw(&window[..length]);
    }

    /// Writes the inside of a JSON string. Bytes that are not valid UTF-8 are read as Latin-1.
    #[inline(never)]
    pub(crate) fn escaped(&mut self, mut text: &[u8]) {
        while let Some((chunk, rest)) = text.split_first_chunk().filter(|(chunk, _)| is_plain(chunk)) {
            self.raw(chunk);
            text = rest;
        }
        while let Some(&first) = text.first() {
            let word = first_word(text);
            let plain = plain_prefix(word);
            if plain > 0 {
                self.put(&word.to_le_bytes(), plain);
                text = &text[plain..];
                continue;
            }
            let mut used = 1;
            match first {
                b'"' | b'\\' => self.raw(&[b'\\', first]),
                b'\n' => self.raw(b"\\n"),
                b'\r' => self.raw(b"\\r"),
                b'\t' => self.raw(b"\\t"),
                0..0x20 => {
                    self.raw(b"\\u00");
                    self.raw(&hex(first));
                }
                0x20..0x80 => self.raw(&[first]),
                _ => match utf8_sequence(text) {
                    Some(sequence) => {
                        self.raw(sequence);
                        used = sequence.len();
                    }
                    None => self.raw(&[0xc0 | first >> 6, first & 0xbf]),
                },
            }
            text = &text[used..];
        }
    }

    /// Like [`escaped`](Self::escaped), without a call for a short word, such as a program's name.
    #[inline(always)]
    pub(crate) fn escaped_word(&mut self, text: &[u8]) {
        let word = first_word(text);
        if (1..=plain_prefix(word)).contains(&text.len()) {
            self.put(&word.to_le_bytes(), text.len());
        } else {
            self.escaped(text);
        }
    }

    #[inline(never)]
    fn float(&mut self, number: f64) {
        // The writer itself never fails. Without an exponent, a number could have hundreds of digits.
        let is_moderate = (1e-6..1e19).contains(&number.abs());
        let _ = if is_moderate { write!(self, "{number}") } else { write!(self, "{number:e}") };
    }

    /// Writes a value without quotes.
    #[inline(always)]
    pub(crate) fn bare(&mut self, value: Value<'_>, cache: &mut HourCache) {
        self.value(b"", b"", value, cache);
    }

    /// Writes `key`, which includes its punctuation, and the value. Writes nothing if the value is absent.
    #[inline(always)]
    pub fn member(&mut self, key: &[u8], value: Value<'_>, cache: &mut HourCache) {
        self.value(key, b"\"", value, cache);
    }

    #[inline(always)]
    fn value(&mut self, key: &[u8], quote: &[u8], value: Value<'_>, cache: &mut HourCache) {
        match value {
            Value::Absent => {}
            Value::Unsigned(number) => self.scalar(
                key,
                b"",
                #[inline(always)]
                |out| scalars::unsigned(out, number),
            ),
            Value::Negative(number) => self.long(key, b"", |writer| _ = write!(writer, "{number}")),
            Value::Float(number) => self.long(key, b"", |writer| writer.float(number)),
            Value::Text(text) => self.long(key, quote, |writer| writer.escaped(text)),
            Value::Address(address) => match address.v4() {
                Some(v4) => self.ipv4(key, quote, v4),
                None => self.long(key, quote, |writer| writer.ipv6(address.0)),
            },
            Value::Mac(mac) => self.scalar(
                key,
                quote,
                #[inline(always)]
                |out| scalars::mac(out, mac),
            ),
            Value::Time(time_ns) => self.scalar(
                key,
                quote,
                #[inline(always)]
                |out| cache.time(out, time_ns),
            ),
            Value::Bool(is_true) => self.long(key, b"", |writer| writer.raw(if is_true { b"true" } else { b"false" })),
        }
    }
}

impl Write for Writer<'_> {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        self.raw(text.as_bytes());
        Ok(())
    }
}

/// Returns a member's key with its punctuation, for [`Writer::member`].
#[macro_export]
macro_rules! key {
    ($name:expr) => {
        concat!(",\"", $name, "\":").as_bytes()
    };
}
pub use key;

/// Returns the multi-byte UTF-8 sequence at the start of `text`, if it is valid.
pub(crate) fn utf8_sequence(text: &[u8]) -> Option<&[u8]> {
    let sequence = text.get(..text.first()?.leading_ones().max(2) as usize)?;
    str::from_utf8(sequence).is_ok().then_some(sequence)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::time;

    fn bare(value: Value<'_>) -> String {
        let mut buffer = [0; 2048];
        let mut writer = Writer::new(&mut buffer);
        writer.bare(value, &mut HourCache::default());
        let length = writer.finish().unwrap();
        String::from_utf8(buffer[..length].to_vec()).unwrap()
    }

    #[test]
    fn every_pattern_of_zero_groups_is_shortened_and_fits_with_the_slack() {
        for bits in 0..256_u16 {
            let ip = std::net::IpAddr::from(std::array::from_fn::<u16, 8, _>(|index| bits & 1 << index));
            let expected = ip.to_string();
            let mut buffer = vec![0; expected.len() + SLACK_BYTES];
            let mut writer = Writer::new(&mut buffer);
            writer.bare(Value::Address(ip.into()), &mut HourCache::default());
            assert_eq!(writer.finish().map(|length| &buffer[..length]), Some(expected.as_bytes()));
            assert_eq!(crate::value::Address::parse(expected.as_bytes()), Some(ip.into()));
        }
    }

    proptest! {
        #[test]
        fn numbers_match_the_standard_library(number: u64) {
            for shift in 0..64 {
                prop_assert_eq!(bare(Value::Unsigned(number >> shift)), (number >> shift).to_string());
            }
        }

        #[test]
        fn addresses_match_the_standard_library(groups: [u16; 8], shifts in prop::array::uniform8(0..32u32), v4: [u8; 4]) {
            let groups: [u16; 8] = std::array::from_fn(|index| (u32::from(groups[index]) >> shifts[index]) as u16);
            for ip in [std::net::IpAddr::from(groups).to_canonical(), v4.into()] {
                prop_assert_eq!(bare(Value::Address(ip.into())), ip.to_string());
            }
        }

        #[test]
        fn macs_round_trip(mac in 0..1_u64 << 48) {
            prop_assert_eq!(crate::value::parse_mac(bare(Value::Mac(mac)).as_bytes()), Some(mac));
        }

        #[test]
        fn times_round_trip(time_ns in i64::MIN / 2..i64::MAX, unit in 0..4u32) {
            let time_ns = time_ns - time_ns % 1000_i64.pow(unit);
            prop_assert_eq!(time::rfc3339(bare(Value::Time(time_ns)).as_bytes()), Some(time_ns));
        }

        #[test]
        fn the_cached_hour_does_not_affect_a_time(first: i64, steps: [i16; 20]) {
            let mut cache = HourCache::default();
            let nearby = steps.map(|step| first.saturating_add(i64::from(step) * 123_000_000));
            for time_ns in nearby.into_iter().chain([i64::MIN, i64::MAX]) {
                let mut window = Window::default();
                let length = cache.time(&mut window, time_ns);
                prop_assert_eq!(str::from_utf8(&window[..length]).unwrap(), bare(Value::Time(time_ns)));
            }
        }

        #[test]
        fn text_round_trips(text in "[\\x00-\\x7fä温😀]{0,60}", bytes: Vec<u8>) {
            let parse = |text: &[u8]| serde_json::from_str::<String>(&format!("\"{}\"", bare(Value::Text(text))));
            prop_assert_eq!(&parse(text.as_bytes()).unwrap(), &text);
            prop_assert!(parse(&bytes).is_ok());
        }
    }
}
