//! Parses the values that become numbers. Each function accepts only the text that printing its result produces.

use std::cell::Cell;

use crate::scalars::{HourCache, Window};
use crate::time::{self, SECOND_NS};
use crate::value::{Address, Value, decimal};

const ONES: u64 = u64::from_ne_bytes([1; 8]);
/// Selects `YYYY-MM-DDTHH:` from the first 16 bytes of a time.
const HOUR_MASK: u128 = u128::MAX >> 16;

/// Returns the bytes from `at` on, with zeros after the end of `text`.
#[inline(always)]
pub(super) fn bytes_at<const N: usize>(text: &[u8], at: usize) -> [u8; N] {
    let rest = text.get(at..).unwrap_or_default();
    rest.first_chunk().copied().unwrap_or_else(|| {
        let mut bytes = [0; N];
        bytes[..rest.len()].copy_from_slice(rest);
        bytes
    })
}

/// Sets the high bit of each byte that is not a digit, and clears all other bits.
#[inline(always)]
const fn non_digits(word: u64) -> u64 {
    let values = word ^ (ONES * b'0' as u64);
    (values | ((values & (ONES * 0x7f)) + ONES * 0x76)) & (ONES * 0x80)
}

/// Parses the digits at `at`, and returns their value and their end. Numbers of different lengths take the same
/// branches, which would otherwise be mispredicted.
#[inline(always)]
pub(super) fn unsigned(text: &[u8], at: usize) -> Option<(u64, usize)> {
    let word = u64::from_le_bytes(bytes_at(text, at));
    let count = non_digits(word).trailing_zeros() as usize / 8;
    if (count == 0) | (count > 1) & (word as u8 == b'0') {
        return None;
    }
    if count == 8 {
        let end = at + text[at..].iter().take_while(|byte| byte.is_ascii_digit()).count();
        return Some((decimal(&text[at..end])?, end));
    }
    // Each step adds up adjacent groups of digits.
    let digits = (word & (ONES * 0x0f)) << (64 - 8 * count);
    let pairs = (digits * 10 + (digits >> 8)) & 0x00ff_00ff_00ff_00ff;
    let quads = (pairs * 100 + (pairs >> 16)) & 0x0000_ffff_0000_ffff;
    Some(((quads * 10_000 + (quads >> 32)) & 0xffff_ffff, at + count))
}

/// Parses the IPv4 address at `at`, and returns it and its end.
#[inline(always)]
pub(super) fn ipv4(text: &[u8], at: usize) -> Option<(u32, usize)> {
    let bytes: [u8; 16] = bytes_at(text, at);
    let words = bytes.as_chunks().0;
    let bits =
        |word: [u8; 8]| ((non_digits(u64::from_le_bytes(word)) >> 7).wrapping_mul(0x0102_0408_1020_4080) >> 56) as u32;
    let mut separators = bits(words[0]) | bits(words[1]) << 8 | 0xf << 16;
    // With zeros before the text, the three bytes before each separator can be read as one word.
    let mut padded = [0; 36];
    padded[3..19].copy_from_slice(&bytes);
    let (mut address, mut start, mut is_valid) = (0, 0, true);
    for index in 0..4 {
        let end = separators.trailing_zeros() as usize % 32;
        separators &= separators - 1;
        let (word, count) = (u32::from_le_bytes(*padded[end..].first_chunk()?), end - start);
        let (mask, min) = [(0, u32::MAX), (0x0f_0000, 0), (0x0f_0f00, 10), (0x0f_0f0f, 100)][count % 4];
        let digits = word & mask;
        let octet = (digits & 0xff) * 100 + (digits >> 8 & 0xff) * 10 + (digits >> 16);
        is_valid &= (count < 4) & (octet >= min) & (octet < 256) & ((index == 3) | (word >> 24 == u32::from(b'.')));
        (address, start) = (address << 8 | octet, end + 1);
    }
    is_valid.then_some((address, at + start - 1))
}

/// Parses times from 1970 on. It remembers the last hour, and so rarely needs the calendar.
#[derive(Clone, Debug)]
pub(crate) struct TimeParser {
    /// The text of an hour, and the time at which it starts.
    hour: Cell<(u128, u64)>,
}

impl Default for TimeParser {
    fn default() -> Self {
        Self { hour: Cell::new((u128::from_le_bytes(*b"1970-01-01T00:\0\0"), 0)) }
    }
}

impl TimeParser {
    /// Parses the time at `at`, and returns its nanoseconds since 1970 and its end.
    #[inline(always)]
    pub(super) fn parse(&self, text: &[u8], at: usize) -> Option<(u64, usize)> {
        let bytes: Window = bytes_at(text, at);
        let hour_text = u128::from_le_bytes(*bytes.first_chunk()?) & HOUR_MASK;
        let (known_text, known_ns) = self.hour.get();
        let hour_ns = if hour_text == known_text { known_ns } else { self.move_to(hour_text)? };
        let digit =
            |at: usize, max: u8| Some(bytes[at].wrapping_sub(b'0')).filter(|digit| *digit <= max).map(u64::from);
        let seconds = (digit(14, 5)? * 10 + digit(15, 9)?) * 60 + digit(17, 5)? * 10 + digit(18, 9)?;
        let mut time_ns = hour_ns + seconds * SECOND_NS as u64;
        match (bytes[16], bytes[19]) {
            (b':', b'Z') => return Some((time_ns, at + 20)),
            (b':', b'.') => {}
            _ => return None,
        }
        for (start, unit_ns) in [(20, 1_000_000), (23, 1000), (26, 1)] {
            let group = digit(start, 9)? * 100 + digit(start + 1, 9)? * 10 + digit(start + 2, 9)?;
            time_ns += group * unit_ns;
            if bytes[start + 3] == b'Z' {
                return (group != 0).then_some((time_ns, at + start + 4));
            }
        }
        None
    }

    #[cold]
    fn move_to(&self, hour_text: u128) -> Option<u64> {
        let (mut text, mut printed) = (*b"YYYY-MM-DDTHH:00:00Z", Window::default());
        text[..14].copy_from_slice(&hour_text.to_le_bytes()[..14]);
        let hour_ns = time::rfc3339(&text).filter(|hour_ns| (0..i64::MAX - 3600 * SECOND_NS).contains(hour_ns))?;
        let length = HourCache::default().time(&mut printed, hour_ns);
        (printed[..length] == text).then(|| self.hour.set((hour_text, hour_ns as u64)))?;
        Some(hour_ns as u64)
    }
}

/// Returns a string as the value that its column would have: an address, a time, or text.
#[inline(always)]
pub(crate) fn typed_text<'a>(text: &'a [u8], times: &TimeParser) -> Value<'a> {
    if text.first().is_some_and(u8::is_ascii_digit) { address_or_time(text, times) } else { Value::Text(text) }
}

#[inline(never)]
fn address_or_time<'a>(text: &'a [u8], times: &TimeParser) -> Value<'a> {
    let typed = match text.get(4) {
        Some(b'-') => times.parse(text, 0).map(|(ns, end)| (Value::Time(ns as i64), end)),
        _ => ipv4(text, 0).map(|(address, end)| (Value::Address(Address::of_v4(address)), end)),
    };
    typed.filter(|(_, end)| *end == text.len()).map_or(Value::Text(text), |(value, _)| value)
}
