//! Reverse DNS names from the system's resolver, with a bounded cache.
//!
//! Names are cached for an hour, their absence for a minute, and a failure for 5 s. A shaper waits at most 2 s for a
//! response, and at most a quarter of the time overall.
//!
//! - **Threads**: the shapers use the cache in turn. Lookups run on threads that start with the first request.
//! - **Overload**: a shaper waits for an address that it has not seen before, so that a sender's first events get its
//!   name too. If DNS is slow or the addresses are many, events get the address until the name arrives.

use std::cell::Cell;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use eventstream_net::dns::{Queries, Response, Zone, zones};
use eventstream_text::throttle::Throttle;
use foldhash::{HashMap, HashSet};

use super::turns::Turn;
use crate::sync::lock;

/// Number of addresses at which the cache is cleared.
const CACHED_MAX: usize = 200_000;
/// How long a name is used before it is looked up again. It stays in use during that lookup.
const NAME_LIFETIME: Duration = Duration::from_secs(3600);
const RETRY_DELAY: Duration = Duration::from_secs(60);
const FAILURE_DELAY: Duration = Duration::from_secs(5);
/// The longest wait for the next response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// The same for a zone that has exceeded that, so that it leaves the budget to the others.
const SLOW_ZONE_TIMEOUT: Duration = Duration::from_millis(100);
/// The longest total wait. The budget recovers at a quarter of the elapsed time.
const BUDGET_MAX: Duration = Duration::from_secs(10);

/// An address as it appears in events.
type AddressText = Box<[u8]>;

struct Entry {
    name: Option<String>,
    refresh_at: Instant,
}

/// One shaper's access to the bridge's resolver.
#[derive(Clone)]
pub struct SharedResolver {
    resolver: Arc<Mutex<Resolver>>,
    /// Whether the current job has used it.
    is_used: Cell<bool>,
    has_new_requests: Cell<bool>,
}

impl SharedResolver {
    pub fn new() -> Self {
        Self { resolver: Arc::new(Mutex::new(Resolver::new())), is_used: false.into(), has_new_requests: false.into() }
    }

    pub fn set_offline(&self) {
        lock(&self.resolver).is_offline = true;
    }

    pub fn write_name(&self, turn: &Turn, text: &[u8], out: &mut Vec<u8>) {
        let mut resolver = turn.lock(&self.resolver);
        if !self.is_used.replace(true) {
            resolver.collect_responses();
        }
        resolver.write_name(text, out);
        self.has_new_requests.set(resolver.has_new_requests());
    }

    pub fn has_new_requests(&self) -> bool {
        self.has_new_requests.get()
    }

    pub fn wait(&self) {
        if self.has_new_requests.take() {
            lock(&self.resolver).wait();
        }
    }

    /// Returns the number of lookups that have failed. Call it at the end of each job.
    pub fn release(&self) -> u64 {
        if self.is_used.take() { std::mem::take(&mut lock(&self.resolver).failure_count) } else { 0 }
    }
}

struct Resolver {
    cache: HashMap<AddressText, Entry>,
    queries: Queries<AddressText>,
    /// The addresses that were requested for the first time since the last [`wait`](Self::wait).
    awaited: HashMap<AddressText, Zone>,
    slow_zones: HashSet<Zone>,
    /// The time of the last [`collect_responses`](Self::collect_responses), which saves reading the clock per event.
    now: Instant,
    budget: Duration,
    last_wait: Instant,
    failure_log: Throttle<60>,
    /// Number of lookups that have failed, were refused or took too long, until a shaper takes it.
    failure_count: u64,
    /// Whether addresses stay as they are, without a lookup.
    is_offline: bool,
}

impl Resolver {
    fn new() -> Self {
        let (cache, queries, awaited, slow_zones, failure_log) = Default::default();
        let now = Instant::now();
        Self {
            cache,
            queries,
            awaited,
            slow_zones,
            now,
            budget: BUDGET_MAX,
            last_wait: now,
            failure_log,
            failure_count: 0,
            is_offline: false,
        }
    }

    /// Appends the name of an address. Appends `text` itself if it is no address, or if no name is known.
    fn write_name(&mut self, text: &[u8], out: &mut Vec<u8>) {
        let entry = self.cache.get(text);
        out.extend_from_slice(entry.and_then(|entry| entry.name.as_deref()).map_or(text, str::as_bytes));
        if entry.is_none_or(|entry| entry.refresh_at <= self.now) && !self.is_offline {
            self.request(text);
        }
    }

    fn request(&mut self, text: &[u8]) {
        let Some(address) = str::from_utf8(text).ok().and_then(|text| text.parse().ok()) else { return };
        let is_queued = self.queries.request(text.into(), address);
        if !is_queued {
            self.note_failure("too many lookups are waiting");
        }
        let refresh_at = self.now + if is_queued { RETRY_DELAY } else { FAILURE_DELAY };
        if let Some(entry) = self.cache.get_mut(text) {
            entry.refresh_at = refresh_at;
            return;
        }
        if self.cache.len() >= CACHED_MAX {
            self.cache.clear();
            self.slow_zones.clear();
        }
        self.cache.insert(text.into(), Entry { name: None, refresh_at });
        self.awaited.extend(is_queued.then(|| (text.into(), zones(address)[0])));
    }

    fn has_new_requests(&self) -> bool {
        !self.awaited.is_empty()
    }

    fn collect_responses(&mut self) {
        self.now = Instant::now();
        while let Ok(response) = self.queries.responses.try_recv() {
            self.store(response);
        }
    }

    /// Waits for the responses to the new requests, as far as the budget allows.
    fn wait(&mut self) {
        let start = Instant::now();
        let deadline = start + (self.budget + (start - self.last_wait) / 4).min(BUDGET_MAX);
        while self.has_new_requests() {
            let is_slow = self.awaited.values().all(|zone| self.slow_zones.contains(zone));
            let timeout = if is_slow { SLOW_ZONE_TIMEOUT } else { RESPONSE_TIMEOUT };
            let left = deadline.duration_since(Instant::now());
            match self.queries.responses.recv_timeout(timeout.min(left)) {
                Ok(response) => self.store(response),
                Err(_) => {
                    self.note_failure("no response in time");
                    self.slow_zones.extend(self.awaited.drain().map(|(_, zone)| zone).filter(|_| left >= timeout));
                }
            }
        }
        self.last_wait = Instant::now();
        self.budget = deadline.duration_since(self.last_wait);
    }

    fn store(&mut self, (text, result): (AddressText, Response)) {
        if let Some(zone) = self.awaited.remove(&text) {
            self.slow_zones.remove(&zone);
        }
        match (result, self.cache.get_mut(&text)) {
            (Ok(name), Some(entry)) => {
                let lifetime = if name.is_some() { NAME_LIFETIME } else { RETRY_DELAY };
                *entry = Entry { name, refresh_at: self.now + lifetime };
            }
            (Ok(_), None) => {}
            (Err(error), entry) => {
                entry.into_iter().for_each(|entry| entry.refresh_at = self.now + FAILURE_DELAY);
                self.note_failure(&error);
            }
        }
    }

    fn note_failure(&mut self, error: &str) {
        self.failure_count += 1;
        if self.failure_log.allows() {
            tracing::warn!(error, "a reverse DNS lookup failed; events get the address until its name is known");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_is_counted_keeps_the_name_and_is_retried_soon() {
        let (mut resolver, address) = (Resolver::new(), AddressText::from(&b"192.0.2.1"[..]));
        resolver
            .cache
            .insert(address.clone(), Entry { name: Some("a".into()), refresh_at: resolver.now + RETRY_DELAY });
        resolver.store((address.clone(), Err("timeout".into())));
        let Entry { name, refresh_at } = &resolver.cache[&address];
        assert_eq!(
            (resolver.failure_count, name.as_deref(), *refresh_at),
            (1, Some("a"), resolver.now + FAILURE_DELAY)
        );
    }
}
