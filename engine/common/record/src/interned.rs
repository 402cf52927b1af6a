//! Numbers for the texts of lookup tables, so that later stages neither copy, hash nor escape them for each record.
//!
//! - **Threads**: tables intern their texts when they are built, off the data path. Any thread reads without a lock.
//! - **Overload**: once a limit is reached, further texts travel as text, which only takes longer.
//! - **Invariant**: a text keeps its number until the process exits. Queued events and open summaries therefore need
//!   nothing from a table that a reload has replaced.

use std::sync::{LazyLock, Mutex, OnceLock, PoisonError};

use foldhash::HashMap;

use crate::columns::{TimeParser, typed_text};
use crate::value::Value;

/// Maximum length of a text. A summary's key would cut a longer one.
pub(crate) const INTERNED_BYTES_MAX: usize = 255;
const TOTAL_BYTES_MAX: usize = 4 << 20;
const PAGE_TEXTS: usize = 256;

type Page = Box<[OnceLock<&'static [u8]>; PAGE_TEXTS]>;

static PAGES: [OnceLock<Page>; 512] = [const { OnceLock::new() }; _];
static KNOWN: LazyLock<Mutex<Known>> = LazyLock::new(Mutex::default);

#[derive(Default)]
struct Known {
    numbers: HashMap<&'static [u8], Interned>,
    bytes: usize,
}

/// A text that is stored and printed exactly as it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Interned(pub u32);

impl Interned {
    /// Returns `None` beyond the limits, and for a text that needs escapes, or that spells an address or a time.
    pub fn new(text: &str) -> Option<Self> {
        let text = text.as_bytes();
        let is_plain = text.len() <= INTERNED_BYTES_MAX
            && !text.iter().any(|byte| matches!(byte, ..0x20 | b'"' | b'\\'))
            && matches!(typed_text(text, &TimeParser::default()), Value::Text(_));
        let mut known = is_plain.then(|| KNOWN.lock().unwrap_or_else(PoisonError::into_inner))?;
        if let Some(interned) = known.numbers.get(text) {
            return Some(*interned);
        }
        let number = known.numbers.len();
        let page = PAGES.get(number / PAGE_TEXTS).filter(|_| known.bytes + text.len() <= TOTAL_BYTES_MAX)?;
        let page = page.get_or_init(|| Box::new([const { OnceLock::new() }; _]));
        let text = page[number % PAGE_TEXTS].get_or_init(|| Box::leak(text.into()));
        known.bytes += text.len();
        known.numbers.insert(text, Self(number as u32));
        Some(Self(number as u32))
    }

    #[inline(never)]
    pub fn text(self) -> &'static [u8] {
        let number = self.0 as usize;
        let text = PAGES[number / PAGE_TEXTS].get().and_then(|page| page[number % PAGE_TEXTS].get());
        text.expect("the number is from `new`")
    }
}

/// A value that a lookup has found.
#[derive(Clone, Copy)]
pub enum Found<'a> {
    Value(Value<'a>),
    Interned(Interned),
}

impl Found<'_> {
    pub const ABSENT: Self = Self::Value(Value::Absent);

    #[inline(always)]
    pub fn is_absent(self) -> bool {
        matches!(self, Self::Value(Value::Absent))
    }
}
