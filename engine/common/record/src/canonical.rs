//! Converts text from a datagram to the form that it has in an event, without allocating. Filters and keys use that
//! form, so that they give the same results before and after a record is stored.

use std::ops::Range;

use crate::scan::find;

/// Limit on converted text. No event is this large.
const TEXT_BYTES_MAX: usize = 64 << 10;
/// Size of the buffer for short text. It also fits any statsd tags after their conversion to UTF-8.
const SHORT_BYTES: usize = 4096;

/// Calls `read` with `text` as UTF-8. Invalid bytes are read as Latin-1.
#[inline]
pub fn with_utf8<T>(text: &[u8], read: impl FnOnce(&[u8]) -> T) -> T {
    if text.is_ascii() || str::from_utf8(text).is_ok() {
        read(text)
    } else if 2 * text.len() <= SHORT_BYTES {
        transcode::<SHORT_BYTES, T>(text, read)
    } else {
        transcode::<TEXT_BYTES_MAX, T>(text, read)
    }
}

#[cold]
#[inline(never)]
fn transcode<const BYTES: usize, T>(text: &[u8], read: impl FnOnce(&[u8]) -> T) -> T {
    let (mut buffer, mut length) = ([0; BYTES], 0);
    for chunk in text.utf8_chunks() {
        append(&mut buffer, &mut length, chunk.valid().as_bytes());
        for &byte in chunk.invalid() {
            append(&mut buffer, &mut length, char::from(byte).encode_utf8(&mut [0; 2]).as_bytes());
        }
    }
    read(&buffer[..length])
}

fn append(buffer: &mut [u8], length: &mut usize, bytes: &[u8]) {
    let count = bytes.len().min(buffer.len() - *length);
    buffer[*length..][..count].copy_from_slice(&bytes[..count]);
    *length += count;
}

fn tag_ranges(tags: &[u8]) -> impl Iterator<Item = Range<usize>> {
    tags.split(|&byte| byte == b',').scan(0, |next, tag| {
        let start = std::mem::replace(next, *next + tag.len() + 1);
        Some(start..start + tag.len())
    })
}

/// Calls `read` with statsd tags in sorted order, without empty or repeated ones.
#[inline(never)]
pub fn with_sorted_tags<T>(tags: &[u8], read: impl FnOnce(&[u8]) -> T) -> T {
    if tags.len() > SHORT_BYTES
        || !tags.starts_with(b",") && tags.split(|&byte| byte == b',').is_sorted_by(|a, b| a < b)
    {
        return read(tags);
    }
    let (mut ranges, mut count) = ([[0_u16; 2]; SHORT_BYTES / 2], 0);
    for (slot, range) in ranges.iter_mut().zip(tag_ranges(tags).filter(|range| !range.is_empty())) {
        *slot = [range.start as u16, range.end as u16];
        count += 1;
    }
    let tag = |&[start, end]: &[u16; 2]| &tags[usize::from(start)..usize::from(end)];
    ranges[..count].sort_unstable_by_key(tag);
    let (mut buffer, mut length) = ([0; SHORT_BYTES + 1], 0);
    for equal in ranges[..count].chunk_by(|a, b| tag(a) == tag(b)) {
        append(&mut buffer, &mut length, tag(&equal[0]));
        append(&mut buffer, &mut length, b",");
    }
    read(&buffer[..length.saturating_sub(1)])
}

/// Locates the value of a statsd tag. Of several values, it picks the lowest, so that their order does not matter.
#[inline]
pub fn tag_value(tags: &[u8], key: &[u8]) -> Option<Range<usize>> {
    let (mut start, mut lowest) = (0, None::<Range<usize>>);
    while let Some(rest) = tags.get(start..) {
        let tag = &rest[..find(rest, b',').unwrap_or(rest.len())];
        let end = start + tag.len();
        if let Some((name, value @ [] | [b':', value @ ..])) = tag.split_at_checked(key.len())
            && name == key
            && lowest.clone().is_none_or(|lowest| value < &tags[lowest])
        {
            lowest = Some(end - value.len()..end);
        }
        start = end + 1;
    }
    lowest
}
