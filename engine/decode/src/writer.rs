//! Renders JSON into a fixed buffer, on the data path.
//!
//! Short pieces are written as whole words and then overwritten, which avoids variable-length copies. A write can
//! therefore fail up to [`SLACK_BYTES`] before the buffer is full. A failure is reported once, by [`Writer::finish`].

use std::fmt::{self, Write};

use crate::time::{self, DAY_SECONDS, SECOND_NS};
use crate::value::{Address, Value};

/// Spare capacity that guarantees that output fits.
pub(crate) const SLACK_BYTES: usize = 32;

/// A length beyond any buffer, so that all writes after a failed one fail too.
const OVERFLOWED: u32 = u32::MAX / 2;
const HEX: &[u8; 16] = b"0123456789abcdef";
const ONES: u64 = u64::from_ne_bytes([1; 8]);

/// Each byte value in decimal followed by a dot, and the length of that text.
const OCTETS: [([u8; 4], u8); 256] = {
    let mut table = [([0; 4], 0); 256];
    let mut index = 0;
    while index < 256 {
        let [a, b, c] = [b'0' + (index / 100) as u8, b'0' + (index / 10 % 10) as u8, b'0' + (index % 10) as u8];
        table[index] = match index {
            0..10 => ([c, b'.', 0, 0], 2),
            10..100 => ([b, c, b'.', 0], 3),
            _ => ([a, b, c, b'.'], 4),
        };
        index += 1;
    }
    table
};

/// The text of the most recently rendered minute: `2026-03-14T09:26`.
#[derive(Debug)]
pub(crate) struct MinuteCache {
    minute: i64,
    text: [u8; 16],
}

impl Default for MinuteCache {
    fn default() -> Self {
        Self { minute: 0, text: *b"1970-01-01T00:00" }
    }
}

impl MinuteCache {
    #[inline(never)]
    fn set(&mut self, minute: i64) {
        const DAY_MINUTES: i64 = DAY_SECONDS / 60;
        if minute.div_euclid(DAY_MINUTES) != self.minute.div_euclid(DAY_MINUTES) {
            let (year, month, day) = time::date(minute.div_euclid(DAY_MINUTES));
            let [a, b, c, d, e, f, g, h] = eight_digits((year * 10_000 + month * 100 + day) as u32);
            self.text[..10].copy_from_slice(&[a, b, c, d, b'-', e, f, b'-', g, h]);
        }
        let of_day = minute.rem_euclid(DAY_MINUTES) as u32;
        let [.., a, b, c, d] = eight_digits(of_day / 60 * 100 + of_day % 60);
        self.text[11..].copy_from_slice(&[a, b, b':', c, d]);
        self.minute = minute;
    }
}

pub(crate) struct Writer<'a> {
    buffer: &'a mut [u8],
    /// Narrower than `usize`, so that the compiler needs no overflow check when it adds a length.
    length: u32,
}

impl<'a> Writer<'a> {
    #[inline(always)]
    pub(crate) fn new(buffer: &'a mut [u8]) -> Self {
        Self { buffer, length: 0 }
    }

    /// Returns the length of the output, or `None` if it did not fit.
    #[inline(always)]
    pub(crate) fn finish(self) -> Option<usize> {
        Some(self.length as usize).filter(|length| *length <= self.buffer.len())
    }

    /// Writes all of `bytes`, and keeps the first `used`.
    #[inline(always)]
    fn put(&mut self, bytes: &[u8], used: usize) {
        let start = self.length as usize;
        match self.buffer.get_mut(start..start + bytes.len()) {
            Some(target) => {
                target.copy_from_slice(bytes);
                self.length += used as u32;
            }
            None => self.length = OVERFLOWED,
        }
    }

    #[inline(always)]
    pub(crate) fn raw(&mut self, bytes: &[u8]) {
        self.put(bytes, bytes.len());
    }

    /// Runs a function that is not inlined on a writer of its own, so that this one can stay in registers.
    #[inline(always)]
    fn outlined(&mut self, write: impl FnOnce(&mut Writer<'_>)) {
        let mut inner = Writer { buffer: self.buffer, length: self.length };
        write(&mut inner);
        self.length = inner.length;
    }

    #[inline(always)]
    pub(crate) fn unsigned(&mut self, number: u64) {
        if number < 256 {
            let (text, length) = &OCTETS[number as usize];
            self.put(text, usize::from(*length) - 1);
        } else if number < 100_000_000 {
            let digits = u64::from_le_bytes(eight_digits(number as u32));
            let zeros = (digits & (ONES * 0x0f)).trailing_zeros() / 8;
            self.put(&(digits >> (zeros * 8)).to_le_bytes(), 8 - zeros as usize);
        } else {
            self.outlined(|writer| writer.large(number));
        }
    }

    #[inline(never)]
    fn large(&mut self, number: u64) {
        self.unsigned(number / 100_000_000);
        self.raw(&eight_digits((number % 100_000_000) as u32));
    }

    #[inline(always)]
    pub(crate) fn address(&mut self, address: Address) {
        let Some(v4) = address.v4() else { return self.outlined(|writer| writer.ipv6(address.0)) };
        let start = self.length as usize;
        let Some(target) = self.buffer.get_mut(start..start + 32) else { return self.length = OVERFLOWED };
        let mut at = 0;
        for octet in v4.to_be_bytes() {
            let (text, length) = &OCTETS[usize::from(octet)];
            target[at..at + 4].copy_from_slice(text);
            // The mask changes nothing, but removes the bounds checks.
            at += usize::from(length & 7);
        }
        self.length += at as u32 - 1;
    }

    /// Writes the canonical form of RFC 5952.
    #[inline(never)]
    fn ipv6(&mut self, address: u128) {
        let groups = std::net::Ipv6Addr::from_bits(address).segments();
        let (mut gap, mut run) = (0..0, 0);
        for (index, &group) in groups.iter().enumerate() {
            run = if group == 0 { run + 1 } else { 0 };
            if run > gap.len().max(1) {
                gap = index + 1 - run..index + 1;
            }
        }
        for (index, &group) in groups.iter().enumerate() {
            if !gap.contains(&index) {
                self.put(b":", usize::from(index != gap.end && index != 0));
                let zeros = (group | 1).leading_zeros() / 4;
                let group = usize::from(group << (zeros * 4));
                self.put(&[12, 8, 4, 0].map(|shift| HEX[group >> shift & 15]), 4 - zeros as usize);
            } else if index == gap.start {
                self.raw(b"::");
            }
        }
    }

    #[inline(always)]
    fn mac(&mut self, mac: u64) {
        let mut text = [b':'; 18];
        for (pair, byte) in text.chunks_exact_mut(3).zip(&mac.to_be_bytes()[2..]) {
            pair[..2].copy_from_slice(&hex(*byte));
        }
        self.put(&text, 17);
    }

    /// Writes RFC 3339 in UTC, with 0, 3, 6 or 9 digits of fraction.
    #[inline(always)]
    fn time(&mut self, time_ns: i64, cache: &mut MinuteCache) {
        let (minute, of_minute) = (time_ns.div_euclid(60 * SECOND_NS), time_ns.rem_euclid(60 * SECOND_NS) as u64);
        if minute != cache.minute {
            cache.set(minute);
        }
        self.raw(&cache.text);
        let (micros, nanos) = ((of_minute / 1000) as u32, (of_minute % 1000) as u32);
        let digits = eight_digits(micros);
        self.raw(&[b':', digits[0], digits[1], b'.']);
        let fraction = (u64::from_le_bytes(digits) >> 16).to_le_bytes();
        if nanos != 0 {
            self.put(&fraction, 6);
            self.raw(&eight_digits(nanos)[5..]);
        } else if micros % 1_000_000 != 0 {
            self.put(&fraction, if micros % 1000 == 0 { 3 } else { 6 });
        } else {
            self.length -= 1;
        }
        self.raw(b"Z");
    }

    /// Writes the inside of a JSON string. Bytes that are not valid UTF-8 are read as Latin-1.
    #[inline(never)]
    fn escaped(&mut self, mut text: &[u8]) {
        while let Some(&first) = text.first() {
            if let Some(word) = text.first_chunk::<8>() {
                let plain = plain_prefix(u64::from_le_bytes(*word));
                if plain > 0 {
                    self.put(word, plain);
                    text = &text[plain..];
                    continue;
                }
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

    #[inline(never)]
    fn float(&mut self, number: f64) {
        // The writer itself never fails. Without an exponent, a number could have hundreds of digits.
        let is_moderate = (1e-6..1e19).contains(&number.abs());
        let _ = if is_moderate { write!(self, "{number}") } else { write!(self, "{number:e}") };
    }

    /// Writes a value without quotes.
    #[inline(always)]
    pub(crate) fn bare(&mut self, value: Value<'_>, cache: &mut MinuteCache) {
        match value {
            Value::Absent => {}
            Value::Unsigned(number) => self.unsigned(number),
            Value::Float(number) => self.outlined(|writer| writer.float(number)),
            Value::Text(text) => self.outlined(|writer| writer.escaped(text)),
            Value::Address(address) => self.address(address),
            Value::Mac(mac) => self.mac(mac),
            Value::Time(time_ns) => self.time(time_ns, cache),
            Value::Bool(is_true) => self.raw(if is_true { b"true" } else { b"false" }),
        }
    }

    /// Writes `key`, which includes its punctuation, and the value. Writes nothing if the value is absent.
    #[inline(always)]
    pub(crate) fn member(&mut self, key: &[u8], value: Value<'_>, cache: &mut MinuteCache) {
        match value {
            Value::Absent => {}
            Value::Unsigned(_) | Value::Float(_) | Value::Bool(_) => {
                self.raw(key);
                self.bare(value, cache);
            }
            _ => {
                self.raw(key);
                self.raw(b"\"");
                self.bare(value, cache);
                self.raw(b"\"");
            }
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
macro_rules! key {
    ($name:expr) => {
        concat!(",\"", $name, "\":").as_bytes()
    };
}
pub(crate) use key;

/// Returns the multi-byte UTF-8 sequence at the start of `text`, if it is valid.
pub(crate) fn utf8_sequence(text: &[u8]) -> Option<&[u8]> {
    let sequence = text.get(..text.first()?.leading_ones().max(2) as usize)?;
    str::from_utf8(sequence).is_ok().then_some(sequence)
}

#[inline(always)]
fn hex(byte: u8) -> [u8; 2] {
    [HEX[usize::from(byte >> 4)], HEX[usize::from(byte & 15)]]
}

/// Returns the number of leading bytes that are ASCII and need no escape in a JSON string.
#[inline(always)]
pub(crate) fn plain_prefix(word: u64) -> usize {
    // A subtraction sets a byte's high bit if the byte is too small. Its borrow can only affect later bytes.
    let equal = |byte: u8| (word ^ (ONES * u64::from(byte))).wrapping_sub(ONES);
    let special = word | word.wrapping_sub(ONES * 0x20) | equal(b'"') | equal(b'\\');
    (special & (ONES * 0x80)).trailing_zeros() as usize / 8
}

/// Converts a number below 100,000,000 to digits with SWAR arithmetic: first groups of four, then pairs, then digits.
#[inline(always)]
fn eight_digits(number: u32) -> [u8; 8] {
    let fours = u64::from(number / 10_000) | u64::from(number % 10_000) << 32;
    let hundreds = ((fours * 10_486) >> 20) & 0x7f_0000_007f;
    let pairs = hundreds | (fours - hundreds * 100) << 16;
    let tens = ((pairs * 103) >> 10) & 0x000f_000f_000f_000f;
    (tens | (pairs - tens * 10) << 8 | (ONES * 0x30)).to_le_bytes()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn bare(value: Value<'_>) -> String {
        let mut buffer = [0; 2048];
        let mut writer = Writer::new(&mut buffer);
        writer.bare(value, &mut MinuteCache::default());
        let length = writer.finish().unwrap();
        String::from_utf8(buffer[..length].to_vec()).unwrap()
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
        fn times_round_trip(time_ns in i64::MIN / 2..i64::MAX, unit in 0..4u32) {
            let time_ns = time_ns - time_ns % 1000_i64.pow(unit);
            prop_assert_eq!(time::rfc3339(bare(Value::Time(time_ns)).as_bytes()), Some(time_ns));
        }

        #[test]
        fn text_round_trips(text in "[\\x00-\\x7fä温😀]{0,60}", bytes: Vec<u8>) {
            let parse = |text: &[u8]| serde_json::from_str::<String>(&format!("\"{}\"", bare(Value::Text(text))));
            prop_assert_eq!(&parse(text.as_bytes()).unwrap(), &text);
            prop_assert!(parse(&bytes).is_ok());
        }
    }
}
