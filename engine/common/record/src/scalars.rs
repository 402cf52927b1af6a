//! Formats numbers, addresses and times with lookup tables.
//!
//! Each function writes whole words into a [`Window`] and returns the length of the text. The bytes after the text are
//! overwritten. The masks on lengths change nothing, but remove bounds checks.
//!
//! **Invariant**: the text never changes, because stored [`columns`](crate::columns) are printed with these functions.

use crate::time;

/// Space for any value in this module but an IPv6 address, and for a closing quote.
pub(crate) type Window = [u8; WINDOW_BYTES];
pub(crate) const WINDOW_BYTES: usize = 32;
/// Space for seven groups with their colons, and the word that has the last one.
pub(crate) const IPV6_WINDOW_BYTES: usize = 7 * 5 + 8;

const HEX: &[u8; 16] = b"0123456789abcdef";
const HOUR_NS: i64 = 3600 * time::SECOND_NS;
const MILLION: u64 = 1_000_000;

/// The numbers below 1,000 with leading zeros, as little-endian text.
static THREE_DIGITS: [u32; 1000] = {
    let mut table = [0; 1000];
    let mut number = 0;
    while number < 1000 {
        table[number as usize] = 0x30_3030 | (number / 100) | (number / 10 % 10) << 8 | (number % 10) << 16;
        number += 1;
    }
    table
};

/// The same numbers without leading zeros. The highest byte is the length.
static SHORT_NUMBERS: [u32; 1000] = {
    let mut table = [0; 1000];
    let mut number = 0;
    while number < 1000 {
        let zeros = (number < 10) as u32 + (number < 100) as u32;
        table[number] = THREE_DIGITS[number] >> (8 * zeros) | (3 - zeros) << 24;
        number += 1;
    }
    table
};

/// Each byte value in decimal followed by a dot, and the length of that text.
static OCTETS: ([u32; 256], [u8; 256]) = {
    let (mut texts, mut lengths) = ([0; 256], [0; 256]);
    let mut octet = 0;
    while octet < 256 {
        let digits = SHORT_NUMBERS[octet] >> 24;
        texts[octet] = SHORT_NUMBERS[octet] & 0xff_ffff | (b'.' as u32) << (8 * digits);
        lengths[octet] = digits as u8 + 1;
        octet += 1;
    }
    (texts, lengths)
};

/// Each byte value as two hexadecimal digits and a colon.
static HEX_BYTES: [u32; 256] = {
    let mut table = [0; 256];
    let mut byte = 0;
    while byte < 256 {
        table[byte] = u32::from_le_bytes([HEX[byte >> 4], HEX[byte & 15], b':', 0]);
        byte += 1;
    }
    table
};

#[inline(always)]
fn three_digits(number: u64) -> u64 {
    THREE_DIGITS[(number % 1000) as usize].into()
}

/// Returns a number below one million with leading zeros.
#[inline(always)]
fn six_digits(number: u32) -> u64 {
    three_digits((number / 1000).into()) | three_digits((number % 1000).into()) << 24
}

/// Writes a number below 1,000.
#[inline(always)]
fn short(out: &mut Window, number: u32) -> usize {
    let text = SHORT_NUMBERS[number as usize];
    out[..4].copy_from_slice(&text.to_le_bytes());
    (text >> 24 & 3) as usize
}

#[inline(always)]
pub(crate) fn unsigned(out: &mut Window, number: u64) -> usize {
    match number {
        0..1000 => short(out, number as u32),
        1000..MILLION => {
            let at = short(out, number as u32 / 1000);
            out[at..at + 4].copy_from_slice(&THREE_DIGITS[(number as u32 % 1000) as usize].to_le_bytes());
            at + 3
        }
        _ => large(out, number),
    }
}

#[cold]
#[inline(never)]
fn large(out: &mut Window, number: u64) -> usize {
    let length = unsigned(out, number / MILLION);
    out[length..length + 8].copy_from_slice(&six_digits((number % MILLION) as u32).to_le_bytes());
    length + 6
}

#[inline(always)]
pub(crate) fn ipv4(out: &mut Window, address: u32) -> usize {
    let mut length = 0;
    for octet in address.to_be_bytes().map(usize::from) {
        out[length..length + 4].copy_from_slice(&OCTETS.0[octet].to_le_bytes());
        length += usize::from(OCTETS.1[octet] & 7);
    }
    length - 1
}

/// Writes the canonical form of RFC 5952.
#[inline(never)]
pub(crate) fn ipv6(out: &mut [u8; IPV6_WINDOW_BYTES], address: &[u8; 16]) -> usize {
    let groups = address.as_chunks::<2>().0;
    let put_group = |out: &mut [u8; IPV6_WINDOW_BYTES], at: usize, &[high, low]: &[u8; 2]| {
        let digits = HEX_BYTES[usize::from(high)] as u16 as u64 | u64::from(HEX_BYTES[usize::from(low)]) << 16;
        let zero_bits = (digits as u32 ^ 0x30_3030 | 1 << 31).trailing_zeros() & 24;
        out[at..at + 8].copy_from_slice(&(digits >> zero_bits).to_le_bytes());
        at + 2 + ((zero_bits as usize / 8) ^ 3)
    };
    if address.windows(4).step_by(2).all(|two_groups| two_groups != [0; 4]) {
        return groups.iter().fold(0, |at, group| put_group(out, at, group)) - 1;
    }
    // Each round shortens all runs of zeros by one, until only the starts of the longest are left.
    let mut starts = groups.iter().rev().fold(0_u32, |bits, group| bits << 1 | u32::from(*group == [0; 2]));
    let mut gap_length = 1;
    while starts & starts >> 1 != 0 {
        starts &= starts >> 1;
        gap_length += 1;
    }
    let (before, rest) = groups.split_at(starts.trailing_zeros() as usize);
    let after = &rest[gap_length..];
    let gap = before.iter().fold(0, |at, group| put_group(out, at, group)).saturating_sub(1);
    out[gap..gap + 2].copy_from_slice(b"::");
    after.iter().fold(gap + 2, |at, group| put_group(out, at, group)) - usize::from(!after.is_empty())
}

const MAC_BYTES: usize = 17;

#[inline(always)]
pub(crate) fn mac(out: &mut Window, mac: u64) -> usize {
    for index in 0..6 {
        let byte = (mac >> (40 - 8 * index)) as u8;
        out[3 * index..][..4].copy_from_slice(&HEX_BYTES[usize::from(byte)].to_le_bytes());
    }
    MAC_BYTES
}

pub(crate) fn mac_text(number: u64) -> [u8; MAC_BYTES] {
    let mut window = Window::default();
    mac(&mut window, number);
    std::array::from_fn(|index| window[index])
}

/// Returns the two hex digits of a byte.
#[inline(always)]
pub fn hex(byte: u8) -> [u8; 2] {
    (HEX_BYTES[usize::from(byte)] as u16).to_le_bytes()
}

/// The text of the most recently formatted hour.
#[derive(Debug)]
pub struct HourCache {
    /// The time at which the hour starts. It is within the range of `i64`, as is its end.
    start_ns: i64,
    text: [u8; 16],
}

impl Default for HourCache {
    fn default() -> Self {
        Self { start_ns: 0, text: *b"1970-01-01T00:00" }
    }
}

impl HourCache {
    /// Writes RFC 3339 in UTC, with 0, 3, 6 or 9 digits of fraction.
    #[inline(always)]
    pub(crate) fn time(&mut self, out: &mut Window, time_ns: i64) -> usize {
        let of_hour_ns = time_ns.wrapping_sub(self.start_ns) as u64;
        out[..16].copy_from_slice(&self.text);
        let of_hour_ns = if of_hour_ns < HOUR_NS as u64 { of_hour_ns } else { self.move_to(out, time_ns) };
        let (of_hour_ms, nanos) = ((of_hour_ns / MILLION) as u32, (of_hour_ns % MILLION) as u32);
        let (seconds, millis) = (of_hour_ms / 1000, of_hour_ms % 1000);
        // Each separator replaces the leading zero of three digits.
        let two_digits = |separator: u8, number: u32| THREE_DIGITS[number as usize % 64] ^ u32::from(b'0' ^ separator);
        out[13..17].copy_from_slice(&two_digits(b':', seconds / 60).to_le_bytes());
        out[16..20].copy_from_slice(&two_digits(b':', seconds % 60).to_le_bytes());
        out[19..23].copy_from_slice(&(THREE_DIGITS[millis as usize] << 8 | u32::from(b'.')).to_le_bytes());
        let length = if nanos != 0 {
            out[23..31].copy_from_slice(&six_digits(nanos).to_le_bytes());
            if nanos % 1000 == 0 { 26 } else { 29 }
        } else if millis != 0 {
            23
        } else {
            19
        };
        out[length] = b'Z';
        length + 1
    }

    /// Writes and caches the hour of `time_ns`, and returns the time since its start.
    #[cold]
    #[inline(never)]
    fn move_to(&mut self, out: &mut Window, time_ns: i64) -> u64 {
        let (hour, mut text) = (time_ns.div_euclid(HOUR_NS), self.text);
        let (year, month, day) = time::date(hour.div_euclid(24));
        for (at, number) in [(0, year / 100), (2, year % 100), (5, month), (8, day), (11, hour.rem_euclid(24))] {
            text[at..at + 2].copy_from_slice(&three_digits(number as u64).to_le_bytes()[1..3]);
        }
        out[..16].copy_from_slice(&text);
        if let Some(start_ns) = hour.checked_mul(HOUR_NS).filter(|start_ns| start_ns.checked_add(HOUR_NS).is_some()) {
            *self = Self { start_ns, text };
        }
        time_ns.rem_euclid(HOUR_NS) as u64
    }
}
