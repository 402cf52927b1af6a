//! The entries of the journal. Each is stored as its length, its hash and its body, with numbers in little-endian order.
//!
//! A body starts with a log id, a path and a number. If the path is empty, that number is the entry's kind.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;

use xxhash_rust::xxh3::xxh3_64;

use crate::positions::LogPosition;

const HEADER_BYTES: usize = 12;
/// Size of a stored [`Line`].
const LINE_BYTES: usize = 20;
/// The position of a line that belongs to no event, such as a CSV header.
pub const NO_EVENT: LogPosition = (u32::MAX, u64::MAX);
/// The kinds of [`Entry::Synced`] and [`Entry::Found`].
pub const SYNCED: u64 = 1;
pub const FOUND: u64 = 2;

#[derive(Clone, Copy)]
pub struct Line {
    pub position: LogPosition,
    pub bytes: u32,
    pub hash: u32,
}

impl Line {
    pub fn new(position: Option<LogPosition>, text: &[u8]) -> Self {
        Self { position: position.unwrap_or(NO_EVENT), bytes: text.len() as u32, hash: xxh3_64(text) as u32 }
    }
}

pub enum Entry<'a> {
    Write(Write<'a>),
    /// The JSON of the lines that a sync has made durable. It replaces all earlier writes.
    Synced(&'a [u8]),
    /// The fingerprints of the lines that a restart has found in their files.
    Found(&'a [u8]),
    /// The sync of an earlier release, which does not list its lines.
    Other,
}

/// One write to one file.
pub struct Write<'a> {
    pub log: &'a str,
    pub path: &'a str,
    pub start: u64,
    lines: &'a [u8],
    /// It finds a file that has been renamed. Journals of earlier releases lack it.
    pub inode: Option<u64>,
}

impl Write<'_> {
    pub fn lines(&self) -> impl Iterator<Item = Line> {
        let mut rest = self.lines;
        std::iter::from_fn(move || {
            let position = (u32::from_le_bytes(take(&mut rest)?), u64::from_le_bytes(take(&mut rest)?));
            let bytes = u32::from_le_bytes(take(&mut rest)?);
            Some(Line { position, bytes, hash: u32::from_le_bytes(take(&mut rest)?) })
        })
    }
}

fn take<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
    bytes.split_off(..N)?.try_into().ok()
}

fn take_text<'a>(bytes: &mut &'a [u8]) -> Option<&'a str> {
    let length = u32::from_le_bytes(take(bytes)?) as usize;
    str::from_utf8(bytes.split_off(..length)?).ok()
}

impl<'a> Entry<'a> {
    fn parse(mut body: &'a [u8]) -> Option<Self> {
        let log = take_text(&mut body)?;
        let path = take_text(&mut body)?;
        Some(match (path, u64::from_le_bytes(take(&mut body)?)) {
            ("", SYNCED) => Self::Synced(body),
            ("", FOUND) => Self::Found(body),
            ("", _) => Self::Other,
            (_, start) => {
                let (lines, mut rest) = body.split_at(body.len() / LINE_BYTES * LINE_BYTES);
                Self::Write(Write { log, path, start, lines, inode: take(&mut rest).map(u64::from_le_bytes) })
            }
        })
    }
}

/// Reads a journal file, with only one entry in memory.
pub struct Reader {
    file: File,
    size: u64,
    body: Vec<u8>,
}

impl Reader {
    pub fn new(file: File) -> io::Result<Self> {
        Ok(Self { size: file.metadata()?.len(), file, body: Vec::new() })
    }

    /// Returns the entry at `position` and the position of the next, unless it is incomplete or corrupt.
    pub fn entry_at(&mut self, position: u64) -> io::Result<Option<(Entry<'_>, u64)>> {
        let body_start = position + HEADER_BYTES as u64;
        if body_start > self.size {
            return Ok(None);
        }
        let mut header = [0; HEADER_BYTES];
        self.file.read_exact_at(&mut header, position)?;
        let [a, b, c, d, hash @ ..] = header;
        let length = u32::from_le_bytes([a, b, c, d]);
        let end = body_start + u64::from(length);
        if end > self.size {
            return Ok(None);
        }
        self.body.resize(length as usize, 0);
        self.file.read_exact_at(&mut self.body, body_start)?;
        let is_intact = xxh3_64(&self.body) == u64::from_le_bytes(hash);
        Ok(Entry::parse(&self.body).filter(|_| is_intact).map(|entry| (entry, end)))
    }
}

fn append(out: &mut Vec<u8>, texts: [&str; 2], number: u64, append_rest: impl FnOnce(&mut Vec<u8>)) {
    let entry_start = out.len();
    out.resize(entry_start + HEADER_BYTES, 0);
    for text in texts {
        out.extend_from_slice(&(text.len() as u32).to_le_bytes());
        out.extend_from_slice(text.as_bytes());
    }
    out.extend_from_slice(&number.to_le_bytes());
    append_rest(out);
    let (header, body) = out[entry_start..].split_at_mut(HEADER_BYTES);
    header[..4].copy_from_slice(&(body.len() as u32).to_le_bytes());
    header[4..].copy_from_slice(&xxh3_64(body).to_le_bytes());
}

/// Appends a [`Write`] to the file with this inode, whose size is `start`.
pub fn append_write(
    out: &mut Vec<u8>,
    log: &str,
    path: &str,
    (inode, start): (u64, u64),
    lines: impl Iterator<Item = Line>,
) {
    append(out, [log, path], start, |out| {
        for Line { position: (epoch, offset), bytes, hash } in lines {
            out.extend_from_slice(&epoch.to_le_bytes());
            out.extend_from_slice(&offset.to_le_bytes());
            out.extend_from_slice(&bytes.to_le_bytes());
            out.extend_from_slice(&hash.to_le_bytes());
        }
        out.extend_from_slice(&inode.to_le_bytes());
    });
}

/// Appends an entry without a path.
pub fn append_kind(out: &mut Vec<u8>, kind: u64, append_content: impl FnOnce(&mut Vec<u8>)) {
    append(out, ["", ""], kind, append_content);
}
