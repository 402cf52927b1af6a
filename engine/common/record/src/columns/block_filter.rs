//! A Bloom filter of the words and addresses in a block, with which a search can skip the block without reading it.
//!
//! ```text
//!   page, 256 bytes
//!     31 × u64   cells, little-endian; a key sets five bits in one cell
//!     u8         1 if the block has exceptions
//!     3 × u8     the version of Unicode that defined the words; the last has 128 added, unless there are only runs
//!     u32        CRC32C of the above, seeded with the caller's seed plus the page's index
//! ```
//!
//! It has the [runs and words](crate::words) of all values that are not in a numeric column, and the values that are
//! addresses. *Exceptions* are rows that a condition on a field must see in any case: the rows of summaries, JSON that
//! was not split, and [extensions](Kind::Extension) that may be addresses.
//!
//! Earlier releases store and look up only runs. They take the added 128 for another version of Unicode, which is safe.
//!
//! **Invariant**: a page that cannot be read or verified contains every key.

use super::loaded::Loaded;
use super::{ColumnReader, Kind, PREVIOUS_TEXT};
use crate::json::unescape;
use crate::prefetch::prefetch;
use crate::scan::runs;
use crate::stored::ROW_START;
use crate::value::Address;
use crate::vector::vectorized;
use crate::words::{Words, escapes, mix};

const PAGE_BYTES: usize = 256;
const PAGE_CELLS: usize = 31;
/// This gives about 1 % of false positives.
const KEYS_PER_CELL: usize = 5;
const RECENT_COUNT: usize = 1 << 15;
const UNICODE: [u8; 3] = [char::UNICODE_VERSION.0, char::UNICODE_VERSION.1, char::UNICODE_VERSION.2];
const HAS_WORDS: u8 = 128;

#[inline(always)]
pub(crate) fn address_key(address: Address) -> u64 {
    mix(mix(1, (address.0 >> 64) as u64), address.0 as u64)
}

/// Returns the bits of a key that the filter uses. They are never zero.
#[inline(always)]
fn shortened(key: u64) -> u32 {
    (key >> 32) as u32 | 1
}

#[inline(always)]
fn hash(key: u32) -> u64 {
    mix(0, u64::from(key) << 32 | u64::from(key))
}

/// Returns the cell for a key's hash, counted through all pages, and its bits.
#[inline(always)]
fn locate(hash: u64, cell_count: u32) -> (usize, u64) {
    let cell = (((hash >> 32) * u64::from(cell_count)) >> 32) as usize;
    (cell, (0..5).fold(0, |bits, index| bits | 1 << (hash >> (6 * index) & 63)))
}

/// Adds keys to the cells of a filter. It takes three loops, so that the second one can be vectorized.
#[inline(always)]
fn set_bits(keys: &[u32], cells: &mut [u64]) {
    let mut all_words = [0; 256];
    let mut indexes = [0; 256];
    for keys in keys.chunks(all_words.len()) {
        let words = &mut all_words[..keys.len()];
        for (word, key) in words.iter_mut().zip(keys) {
            *word = hash(*key);
        }
        for (word, index) in words.iter_mut().zip(&mut indexes) {
            (*index, *word) = locate(*word, cells.len() as u32);
        }
        let mut set = |index: usize, bits: u64| cells.get_mut(index).into_iter().for_each(|cell| *cell |= bits);
        // Repeating some keys of the previous chunk does no harm.
        let quads = indexes.as_chunks::<4>().0.iter().zip(all_words.as_chunks::<4>().0).take(keys.len().div_ceil(4));
        for (&indexes, &words) in quads {
            (0..4).for_each(|at| set(indexes[at], words[at]));
        }
    }
}

/// A list of keys with few duplicates, so that the size of a filter can follow from its length.
struct Keys {
    list: Vec<u32>,
    count: usize,
    recent: Box<[u32; RECENT_COUNT]>,
}

impl Default for Keys {
    fn default() -> Self {
        Self { list: Vec::new(), count: 0, recent: Box::new([0; _]) }
    }
}

impl Keys {
    /// Adds keys. Whether one is new is unpredictable, so this does not branch on it.
    #[inline(always)]
    fn add(&mut self, keys: &[u64]) {
        let mut count = self.count;
        if count + keys.len() > self.list.len() {
            self.list.resize(count + keys.len() + 1024, 0);
        }
        let list = &mut self.list[..];
        let recent = &mut *self.recent;
        let mut note = |short: u32| (short, std::mem::replace(&mut recent[(short >> 17) as usize], short) != short);
        let mut push = |(short, is_new): (u32, bool)| {
            list[count] = short;
            count += usize::from(is_new);
        };
        // Looking up four keys before storing any lets their lookups overlap.
        let (chunks, rest) = keys.as_chunks();
        for &[a, b, c, d] in chunks {
            for noted in [note(shortened(a)), note(shortened(b)), note(shortened(c)), note(shortened(d))] {
                push(noted);
            }
        }
        rest.iter().for_each(|key| push(note(shortened(*key))));
        self.count = count;
    }

    #[inline(always)]
    fn add_addresses(&mut self, mut addresses: impl Iterator<Item = Address>) {
        let mut keys = [0; 256];
        let mut count = keys.len();
        while count == keys.len() {
            count = 0;
            for (key, address) in keys.iter_mut().zip(&mut addresses) {
                *key = address_key(address);
                prefetch(&self.recent[(*key >> 49) as usize]);
                count += 1;
            }
            self.add(&keys[..count]);
        }
    }

    #[inline(never)]
    fn add_ipv4(&mut self, addresses: &[u32]) {
        // An exporter's address comes in runs, which are cheaper to skip. For other columns, the test would not pay.
        if addresses.iter().take(4).all(|address| *address == addresses[0]) {
            self.add_addresses(runs(addresses).map(|(address, _)| Address::of_v4(address)));
        } else {
            self.add_addresses(addresses.iter().copied().map(Address::of_v4));
        }
    }
}

#[derive(Default)]
pub struct FilterBuilder {
    keys: Keys,
    words: Words,
    unescaped: Vec<u8>,
    has_exceptions: bool,
}

impl FilterBuilder {
    /// Adds a payload that is not in the columns.
    pub fn add_payload(&mut self, payload: &[u8]) {
        self.words.push(payload);
        if matches!(payload.trim_ascii_start().first(), Some(b'{' | b'[' | b'"')) {
            self.has_exceptions = true;
            if unescape(payload, &mut self.unescaped) {
                self.words.push(&self.unescaped);
            }
        }
    }

    /// Adds the columns of a block. Returns `None` if they are malformed.
    pub fn add_columns(&mut self, reader: &mut ColumnReader) -> Option<()> {
        reader.load_texts()?;
        reader.used_columns().into_iter().try_for_each(|(column, _)| reader.unescape_all(column))?;
        self.words.push(&reader.text);
        self.has_exceptions |= reader.used_shapes().any(|shape| reader.first_fragment(shape) == ROW_START);
        let mut needs_printing = false;
        for (column, kind) in reader.used_columns() {
            let mut entries = reader.entries_of(column);
            match kind {
                Kind::Ipv4 => match reader.unpack(column)?.1 {
                    Loaded::Scaled { values, base: 0, unit: 1 } => self.keys.add_ipv4(values),
                    Loaded::Constant(address) => self.keys.add_ipv4(&[address.try_into().ok()?]),
                    _ => return None,
                },
                Kind::Text => self.keys.add_addresses(entries.filter_map(|entry| Address::parse(reader.entry(entry)))),
                Kind::Extension => {
                    needs_printing |=
                        entries.any(|it| may_join_words(reader.escaped_entry(it)) || may_be_address(reader.entry(it)));
                }
                _ => {}
            }
        }
        if needs_printing {
            let rows = Vec::from_iter(0..reader.shapes.len() as u32);
            reader.print(&rows)?;
            rows.into_iter().for_each(|row| self.add_payload(reader.payload(row)));
        }
        Some(())
    }

    /// Appends a filter of at most `bytes_max` bytes to `out`, and starts the next one.
    pub fn finish(&mut self, seed: u32, bytes_max: usize, out: &mut Vec<u8>) {
        let keys = &mut self.keys;
        vectorized(
            #[inline(always)]
            || {
                self.words.drain(
                    #[inline(always)]
                    |found| keys.add(found),
                )
            },
        );
        let page_count = (keys.count / (KEYS_PER_CELL * PAGE_CELLS) + 1).min(bytes_max / PAGE_BYTES);
        let mut pages = vec![[0_u64; PAGE_CELLS]; page_count];
        let cells = pages.as_flattened_mut();
        let list = &keys.list[..keys.count];
        vectorized(
            #[inline(always)]
            move || set_bits(list, cells),
        );
        for (index, cells) in (0..).zip(pages) {
            let start = out.len();
            out.extend_from_slice(cells.map(u64::to_le_bytes).as_flattened());
            out.push(self.has_exceptions.into());
            out.extend([UNICODE[0], UNICODE[1], UNICODE[2] | HAS_WORDS]);
            out.extend(crc32c::crc32c_append(seed.wrapping_add(index), &out[start..]).to_be_bytes());
        }
        keys.recent.fill(0);
        (keys.count, self.has_exceptions) = (0, false);
    }
}

fn may_be_address(text: &[u8]) -> bool {
    text.iter().all(|byte| byte.is_ascii_hexdigit() || matches!(*byte, b'.' | b':' | PREVIOUS_TEXT))
}

/// Returns whether a word or an escape may extend from an extension into the text that it repeats.
fn may_join_words(entry: &[u8]) -> bool {
    let Some(gap) = memchr::memrchr(PREVIOUS_TEXT, entry) else { return true };
    let separates = |byte: &u8| byte.is_ascii() && !byte.is_ascii_alphanumeric() && *byte != b'\\';
    let is_line_end = matches!(&entry[gap + 1..], b"\\n" | b"\\r\\n" | b"\\u0000");
    !(entry[..gap].last().is_none_or(separates) && (is_line_end || entry.get(gap + 1).is_none_or(separates)))
        || escapes::may_continue_after(&entry[..gap])
        || escapes::may_continue_into(&entry[gap + 1..])
}

/// A stored filter, of which only the needed pages are read.
pub struct BlockFilter<'a> {
    pub bytes: usize,
    pub seed: u32,
    /// Fills a buffer from a position in the filter.
    pub read: &'a dyn Fn(usize, &mut [u8]) -> Option<()>,
}

impl BlockFilter<'_> {
    fn page(&self, index: usize) -> Option<[u8; PAGE_BYTES]> {
        let mut page = (index < self.bytes / PAGE_BYTES).then_some([0; PAGE_BYTES])?;
        (self.read)(index * PAGE_BYTES, &mut page)?;
        let (checked, checksum) = page.split_last_chunk()?;
        (crc32c::crc32c_append(self.seed.wrapping_add(index as u32), checked).to_be_bytes() == *checksum)
            .then_some(page)
    }

    pub fn is_intact(&self) -> bool {
        (0..self.bytes / PAGE_BYTES).all(|index| self.page(index).is_some())
    }

    /// Returns `false` if the block certainly lacks a run or an address. `is_ascii` tells whether the key comes from ASCII
    /// text, whose runs are the same in every version of Unicode.
    pub(crate) fn may_have(&self, key: u64, is_ascii: bool) -> bool {
        self.look_up(key, is_ascii, false)
    }

    /// Like [`may_have`](Self::may_have), for a word.
    pub(crate) fn may_have_word(&self, key: u64, is_ascii: bool) -> bool {
        self.look_up(key, is_ascii, true)
    }

    fn look_up(&self, key: u64, is_ascii: bool, is_word: bool) -> bool {
        let (cell, bits) = locate(hash(shortened(key)), (self.bytes / PAGE_BYTES * PAGE_CELLS) as u32);
        let page = self.page(cell / PAGE_CELLS).filter(|page| {
            let [major, minor, last] = [1, 2, 3].map(|at| page[8 * PAGE_CELLS + at]);
            (is_ascii || [major, minor, last & !HAS_WORDS] == UNICODE) && (!is_word || last & HAS_WORDS != 0)
        });
        page.is_none_or(|page| u64::from_le_bytes(page.as_chunks().0[cell % PAGE_CELLS]) & bits == bits)
    }

    pub(crate) fn may_have_exceptions(&self) -> bool {
        self.page(0).is_none_or(|page| page[8 * PAGE_CELLS] != 0)
    }
}
