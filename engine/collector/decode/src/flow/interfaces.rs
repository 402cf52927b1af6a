//! The names of an exporter's interfaces, from its options records.
//!
//! - **Threads**: the store has the names. An agent copies each one that it needs, and again after any name changes.
//! - **Overload**: names beyond the limits are refused and counted.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use eventstream_record::canonical::with_utf8;
use eventstream_record::value::{Address, split_before};
use foldhash::HashMap;
use serde::{Deserialize, Serialize};

use super::options::{IN_IF, OUT_IF, identifier};
use super::store::Store;
use super::{Exporters, FlowFormat, Origin, Template};
use crate::counts::{Counter, Counts};

const NAME: u16 = 82;
const DESCRIPTION: u16 = 83;
/// The scope of an interface in NetFlow v9 (RFC 3954, section 6.1).
const V9_INTERFACE: u16 = 2;
const TEXT_BYTES_MAX: usize = 255;
pub(super) const PER_ADDRESS_MAX: usize = 16_384;
/// Number of reports of an input, and the average size of their texts for which there is capacity.
pub(super) const REPORTS_MAX: usize = 262_144;
pub(super) const REPORT_BYTES: usize = 128;
/// Number of domains and ports of one address that can have their own name for the same index.
const PER_INDEX_MAX: usize = 256;

/// An interface as its exporter describes it. A text that the exporter does not send is empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Interface {
    index: u64,
    /// The observation domain that reported it. It also applies to the address's domains that have no report.
    pub(super) domain: u32,
    /// The source port that reported it. Older versions do not save it.
    pub(super) port: u16,
    pub(crate) name: String,
    pub(crate) description: String,
    /// Whether the options template has no field for the name, and for the description. Another one may have it.
    #[serde(skip)]
    omitted: (bool, bool),
}

/// Returns a name or description, without a UTF-8 letter that the limit or the exporter has cut in two.
fn text(bytes: &[u8]) -> String {
    let whole = split_before(bytes, |byte| byte == 0).0.trim_ascii();
    let mut text = &whole[..whole.len().min(TEXT_BYTES_MAX)];
    if let Some(error) = str::from_utf8(text).err().filter(|error| error.error_len().is_none()) {
        // After ASCII alone, the last byte is more likely a letter of Latin-1.
        let valid = &text[..error.valid_up_to()];
        text = if text.len() < whole.len() || !valid.is_ascii() { valid } else { text };
    }
    with_utf8(text, |text| String::from_utf8_lossy(text).into_owned())
}

impl Interface {
    pub(super) fn text_bytes(&self) -> usize {
        self.name.len() + self.description.len()
    }

    /// Reads an options record. Returns `None` if it does not describe an interface.
    pub(super) fn read(template: &Template, Origin { key, port }: Origin, record: &[u8]) -> Option<Self> {
        let (mut interface, mut scoped, mut index) = (Self { domain: key.domain, port, ..Self::default() }, None, None);
        interface.omitted = (true, true);
        let v9_scopes = template.scope_count.filter(|_| key.format == FlowFormat::Netflow9).map_or(0, usize::from);
        for (position, (field, bytes)) in template.values(record).enumerate() {
            match (field.enterprise, field.id, position < v9_scopes) {
                (0, V9_INTERFACE, true) => scoped = Some(identifier(bytes)),
                (0, IN_IF | OUT_IF, false) => index = index.or(Some(identifier(bytes))),
                (0, NAME, false) => (interface.name, interface.omitted.0) = (text(bytes), false),
                (0, DESCRIPTION, false) => (interface.description, interface.omitted.1) = (text(bytes), false),
                _ => {}
            }
        }
        let has_text = !interface.name.is_empty() || !interface.description.is_empty();
        has_text.then_some(Self { index: index.or(scoped)?, ..interface })
    }
}

impl Exporters {
    /// Adds or updates an interface of the exporters at `source`.
    pub(super) fn describe(&self, store: &mut Store, source: Address, mut interface: Interface, counts: &mut Counts) {
        let Some(known) = store.devices.get_mut(&source).map(|device| &mut device.interfaces) else { return };
        let reports = known.get(&interface.index).map_or(&[][..], Vec::as_slice);
        let own = reports.iter().position(|old| (old.domain, old.port) == (interface.domain, interface.port));
        let (old, (omits_name, omits_description)) =
            (own.map(|at| &reports[at]), std::mem::take(&mut interface.omitted));
        if let Some(old) = old.filter(|_| omits_name) {
            interface.name.clone_from(&old.name);
        }
        if let Some(old) = old.filter(|_| omits_description) {
            interface.description.clone_from(&old.description);
        }
        if old.is_some_and(|old| **old == interface) {
            return;
        }
        let (replaced, quota) = (own.or((reports.len() >= PER_INDEX_MAX).then_some(0)), &mut store.interface_quota);
        let old_bytes = replaced.map(|at| reports[at].text_bytes()).inspect(|bytes| quota.remove(source, *bytes));
        if reports.is_empty() && known.len() >= PER_ADDRESS_MAX || !quota.admit(source, interface.text_bytes()) {
            old_bytes.into_iter().for_each(|bytes| quota.add(source, bytes));
            return counts.count(Counter::OptionsRefused);
        }
        if replaced != own {
            counts.count(Counter::OptionsRefused);
        }
        let reports = known.entry(interface.index).or_default();
        replaced.into_iter().for_each(|at| _ = reports.remove(at));
        reports.push(Arc::new(interface));
        store.version += 1;
        self.interface_version.fetch_add(1, Relaxed);
    }
}

/// Returns the newest report from a flow's own domain and port, or else from one of them, or else from its address.
fn closest(reports: &[Arc<Interface>], (domain, port): (u32, u16)) -> Option<Arc<Interface>> {
    let find = |fits: fn(&Interface) -> bool| {
        reports.iter().filter(|it| fits(it)).max_by_key(|it| (it.domain == domain, it.port == port))
    };
    let mut found = find(|_| true)?.clone();
    // One origin may report only the names, and another only the descriptions.
    if let Some(other) = find(|it| it.description.is_empty()).filter(|_| found.name.is_empty()) {
        Arc::make_mut(&mut found).name.clone_from(&other.name);
    } else if let Some(other) = find(|it| it.name.is_empty()).filter(|_| found.description.is_empty()) {
        Arc::make_mut(&mut found).description.clone_from(&other.description);
    }
    Some(found)
}

/// One agent's copies of the interfaces that its flows have named.
pub(crate) struct InterfaceCache {
    exporters: Exporters,
    known: HashMap<(Address, (u32, u16), u64), CachedInterface>,
}

/// The version of the store at the time of a copy, and the interface if the store had it.
type CachedInterface = (u64, Option<Arc<Interface>>);

impl InterfaceCache {
    pub(crate) fn new(exporters: &Exporters) -> Self {
        Self { exporters: exporters.clone(), known: HashMap::default() }
    }

    #[inline]
    pub(crate) fn get(&mut self, source: Address, origin: (u32, u16), index: u64) -> Option<&Interface> {
        // Relaxed: the store's mutex orders the interfaces themselves.
        let version = self.exporters.interface_version.load(Relaxed);
        let copied = self.known.get(&(source, origin, index)).map(|entry| (entry.0, entry.1.is_some()));
        if copied.is_none_or(|(copied, _)| copied != version) {
            self.exporters.cold(|| {
                // Few changes concern this interface, so a known name is not worth waiting for.
                let has_name = copied.is_some_and(|(_, has_name)| has_name);
                let store = if has_name { self.exporters.try_lock() } else { Some(self.exporters.lock()) };
                let Some(store) = store else { return };
                if self.known.len() >= REPORTS_MAX {
                    self.known.clear();
                }
                let found =
                    store.devices.get(&source).and_then(|device| closest(device.interfaces.get(&index)?, origin));
                self.known.insert((source, origin, index), (version, found));
            });
        }
        self.known.get(&(source, origin, index))?.1.as_deref()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_text_ends_with_a_whole_letter() {
        assert_eq!(text("é".repeat(150).as_bytes()), "é".repeat(127));
        assert_eq!([text(b"\xc3\xa9t\xc3"), text(b"caf\xe9")], ["ét", "café"]);
    }

    #[test]
    fn a_stale_name_stays_while_the_store_is_busy() {
        let (exporters, source) = (Exporters::default(), Address::default());
        let mut cache = InterfaceCache::new(&exporters);
        cache.known.insert((source, (0, 0), 1), (u64::MAX, Some(Arc::default())));
        let store = exporters.lock();
        assert!(cache.get(source, (0, 0), 1).is_some());
        drop(store);
        assert!(cache.get(source, (0, 0), 1).is_none());
    }
}
