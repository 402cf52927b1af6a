//! Fills the cache of reverse DNS names, through the host's resolver.
//!
//! - **Threads**: `dns` collects the addresses that agents have requested, and publishes the cache as a table. It
//!   starts the `dns-query` threads, which make the blocking calls.
//! - **Overload**: a request is ignored while the queue or the cache is full. The sender's next record repeats it.

use std::io;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::thread::Builder;
use std::time::{Duration, Instant};

use eventstream_decode::{SharedTable, Table, TableBuilder, TableValue};
use eventstream_net::dns::{Queries, Response};
use foldhash::HashMap;

const ADDRESSES_MAX: usize = 65_536;
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const SWEEP_INTERVAL: Duration = Duration::from_secs(5);
/// The times after which an address is queried again. The host's resolver does not report the record's own TTL.
const NAME_LIFETIME: Duration = Duration::from_secs(3600);
const NO_NAME_LIFETIME: Duration = Duration::from_secs(300);
const FAILURE_LIFETIME: Duration = Duration::from_secs(30);
/// Time for which an old name is kept although no record has needed it.
const UNUSED_LIFETIME: Duration = Duration::from_secs(86_400);
/// The pause after building the table, as a multiple of its duration.
const PAUSE_FACTOR: u32 = 10;

/// The cache of an engine. Its threads exit when it is dropped.
#[derive(Debug)]
pub struct Resolver {
    table: Arc<SharedTable>,
    cache: Mutex<Cache>,
    is_started: AtomicBool,
    /// The last response, if that was a failure.
    failure: Mutex<Option<(Instant, String)>>,
}

impl Default for Resolver {
    fn default() -> Self {
        Self {
            table: Arc::new(SharedTable::on_request()),
            cache: Mutex::default(),
            is_started: AtomicBool::new(false),
            failure: Mutex::default(),
        }
    }
}

impl PartialEq for Resolver {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::eq(self, other)
    }
}

impl Eq for Resolver {}

impl Resolver {
    /// Returns the table for the ingest agents.
    pub fn table(&self) -> Arc<SharedTable> {
        self.table.clone()
    }

    /// Describes the last query, if it has failed recently.
    pub fn failure(&self) -> Option<String> {
        let failure = self.failure.lock().unwrap_or_else(PoisonError::into_inner).clone();
        failure.filter(|(time, _)| time.elapsed() < 2 * FAILURE_LIFETIME).map(|(_, message)| message)
    }

    /// Returns the known names, for the next run.
    pub fn names(&self) -> Vec<(IpAddr, String)> {
        self.cache().entries.iter().filter_map(|(address, entry)| Some((*address, entry.name.clone()?))).collect()
    }

    /// Adds the names of the previous run. Their age is unknown, so each is queried again at its first use.
    pub fn restore(&self, names: Vec<(IpAddr, String)>) {
        let (mut cache, due) = (self.cache(), Some(Instant::now()));
        for (address, name) in names.into_iter().take(ADDRESSES_MAX) {
            cache.entries.entry(address).or_insert(Entry { name: Some(name), due, is_old: true });
        }
        cache.table().into_iter().for_each(|table| self.table.publish(table));
    }

    fn cache(&self) -> MutexGuard<'_, Cache> {
        self.cache.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts the threads, unless they are running. They inherit the caller's CPUs, and `confine` drops their privileges.
    pub fn start(self: &Arc<Self>, confine: fn()) -> io::Result<()> {
        if self.is_started.load(Ordering::Relaxed) {
            return Ok(());
        }
        let resolver = Arc::downgrade(self);
        Builder::new().name("dns".into()).spawn(move || run(&resolver, confine))?;
        self.is_started.store(true, Ordering::Relaxed);
        Ok(())
    }
}

fn run(resolver: &Weak<Resolver>, confine: fn()) {
    confine();
    let queries = Queries::default();
    let (mut next_sweep, mut next_table) = (Instant::now(), Instant::now());
    while let Some(resolver) = resolver.upgrade() {
        let (mut cache, now) = (resolver.cache(), Instant::now());
        for address in resolver.table.take_requests() {
            cache.request(address, || queries.request(address, address));
        }
        for (address, response) in queries.responses.try_iter() {
            let failure = response.as_ref().err().map(|message| (now, message.clone()));
            *resolver.failure.lock().unwrap_or_else(PoisonError::into_inner) = failure;
            cache.complete(address, response, now);
        }
        if now >= next_sweep {
            next_sweep = now + SWEEP_INTERVAL;
            cache.sweep(now);
        }
        if now >= next_table && std::mem::take(&mut cache.has_changed) {
            cache.table().into_iter().for_each(|table| resolver.table.publish(table));
            next_table = now + now.elapsed() * PAUSE_FACTOR;
        }
        resolver.table.free_replaced();
        drop(cache);
        drop(resolver);
        std::thread::sleep(POLL_INTERVAL);
    }
}

#[derive(Debug, Default)]
struct Cache {
    entries: HashMap<IpAddr, Entry>,
    has_changed: bool,
}

#[derive(Debug, Default)]
struct Entry {
    name: Option<String>,
    /// The time at which the entry becomes old. `None` while a query is running.
    due: Option<Instant>,
    is_old: bool,
}

impl Cache {
    /// Calls `query` unless the address is current, is being queried, or does not fit.
    fn request(&mut self, address: IpAddr, query: impl FnOnce() -> bool) {
        if self.entries.get(&address).map_or(self.entries.len() < ADDRESSES_MAX, |entry| entry.is_old) && query() {
            let entry = self.entries.entry(address).or_default();
            (entry.due, entry.is_old) = (None, false);
        }
    }

    /// Stores a response. After a failure, an earlier name stays in use.
    fn complete(&mut self, address: IpAddr, response: Response, now: Instant) {
        let Some(entry) = self.entries.get_mut(&address) else { return };
        let lifetime = match &response {
            Ok(Some(_)) => NAME_LIFETIME,
            Ok(None) => NO_NAME_LIFETIME,
            Err(_) => FAILURE_LIFETIME,
        };
        (entry.name, entry.due) = (response.unwrap_or_else(|_| entry.name.take()), Some(now + lifetime));
        self.has_changed = true;
    }

    /// Marks old entries, and removes unused ones. A flood of addresses never displaces a current name.
    fn sweep(&mut self, now: Instant) {
        let (count, is_full) = (self.entries.len(), self.entries.len() >= ADDRESSES_MAX);
        self.entries.retain(|_, entry| {
            let Some(due) = entry.due else { return true };
            let was_old = std::mem::replace(&mut entry.is_old, now >= due);
            self.has_changed |= entry.is_old != was_old;
            match entry.name {
                Some(_) => now < due + UNUSED_LIFETIME && !(is_full && was_old),
                None => !entry.is_old && !is_full,
            }
        });
        self.has_changed |= self.entries.len() != count;
    }

    fn table(&self) -> Option<Table> {
        let mut table = TableBuilder::new(Some(0)).without_interning();
        for (&address, Entry { name, is_old, .. }) in &self.entries {
            let name = name.as_deref().map_or(TableValue::Absent, TableValue::Text);
            let Ok(row) = table.row(&[name, TableValue::Bool(*is_old)]) else { continue };
            table.insert(&[], Some((address, if address.is_ipv4() { 32 } else { 128 })), row, 0).ok()?;
        }
        table.finish().ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_queried(cache: &mut Cache, number: u32) -> bool {
        let mut is_queried = false;
        cache.request(IpAddr::V4(number.into()), || !std::mem::replace(&mut is_queried, true));
        is_queried
    }

    #[test]
    fn the_next_run_has_the_names_and_refreshes_them() {
        let (resolver, names) = (Resolver::default(), vec![(IpAddr::V4(1.into()), "a.example".to_owned())]);
        resolver.restore(names.clone());
        resolver.cache().sweep(Instant::now());
        assert!(is_queried(&mut resolver.cache(), 1));
        assert_eq!(resolver.names(), names);
    }

    #[test]
    fn a_name_is_queried_once_per_lifetime_and_survives_failures_and_floods() {
        let (mut cache, start, named) = (Cache::default(), Instant::now(), IpAddr::V4(0.into()));
        assert!(is_queried(&mut cache, 0) && !is_queried(&mut cache, 0));
        cache.complete(named, Ok(Some("a.example".into())), start);
        for number in 1..ADDRESSES_MAX as u32 {
            assert!(is_queried(&mut cache, number));
            cache.complete(IpAddr::V4(number.into()), Ok(None), start);
        }
        assert!(!is_queried(&mut cache, u32::MAX), "the cache is full");
        cache.sweep(start);
        assert!(is_queried(&mut cache, u32::MAX) && !is_queried(&mut cache, 0));
        cache.sweep(start + NAME_LIFETIME);
        assert!(is_queried(&mut cache, 0));
        cache.complete(named, Err("timeout".into()), start + NAME_LIFETIME);
        assert_eq!(cache.entries[&named].name.as_deref(), Some("a.example"));
        cache.sweep(start + 2 * UNUSED_LIFETIME);
        assert!(!cache.entries.contains_key(&named));
    }
}
