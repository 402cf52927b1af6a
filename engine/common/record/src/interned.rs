//! Numbers for the texts of lookup tables, so that later stages neither copy, hash nor escape them for each record.
//!
//! - **Threads**: tables intern their texts when they are built, off the data path. Any thread reads without a lock.
//! - **Overload**: once a limit is reached, further texts travel as text, which only takes longer.
//! - **Invariant**: a text keeps its number until the process exits. Queued events and open summaries therefore need
//!   nothing from a table that a reload has replaced.

use std::sync::{LazyLock, Mutex, OnceLock, PoisonError};

use foldhash::HashMap;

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

/// A text that is stored and printed exactly as it is. [`intern`](crate::columns::intern) creates one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Interned(pub u32);

impl Interned {
    /// Returns `None` beyond the limits. A text that has been refused once is always refused.
    pub(crate) fn new(text: &[u8]) -> Option<Self> {
        (text.len() <= INTERNED_BYTES_MAX).then_some(())?;
        let mut known = KNOWN.lock().unwrap_or_else(PoisonError::into_inner);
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
