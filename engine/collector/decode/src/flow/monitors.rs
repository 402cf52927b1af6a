//! Keeps the [paths](super::volumes) of each router, and saves which of them are monitored in which direction.
//!
//! A router is a sender and an `exporter`, with all of its domains, because a packet can leave by another line card.
//!
//! - **Threads**: each agent has a [`PathCache`], and locks the store only for a path that is new to it.
//! - **Overload**: a path beyond the limit has no copies, and its records count as `OptionsRefused`.

use std::hash::BuildHasher;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use eventstream_record::set::{ROWS_MAX, RowMask, rows_in};
use eventstream_record::value::Address;
use foldhash::HashMap;
use foldhash::quality::FixedState;

use super::path_table::{Interfaces, PathTable};
use super::store::Store;
use super::volumes::{Ends, Overlap, Path};
use super::{ExporterKey, Exporters};
use crate::counts::{Counter, Counts};

/// Number of refused paths that an agent remembers, so that their records need no lock.
const REFUSED_MAX: usize = 65_536;

/// An exporter, and the input and output interface. An unknown one is 0.
pub(super) type PathKey = (Address, u32, u32);

/// An exporter, the place whose records are originals, and whether they are egress records.
pub(super) type Monitor<Place> = (IpAddr, Place, bool);

/// Converts a monitor from an older file, which has only its own interface.
pub(super) fn by_path(&(exporter, index, is_egress): &Monitor<u32>) -> Monitor<[u32; 2]> {
    (exporter, if is_egress { [0, index] } else { [index, 0] }, is_egress)
}

/// A sender and an exporter.
type Router = (Address, Address);

/// One agent's references to the paths.
#[derive(Default)]
pub(crate) struct PathCache {
    shared: Exporters,
    generation: u64,
    /// The paths of each router, by their interfaces. A small table for each keeps a datagram's lookups close together.
    routers: Vec<(Router, PathTable)>,
    indexes: HashMap<Router, usize>,
    last_index: usize,
    refused_count: usize,
    /// Whether any router has [deferred](super::path_table) bytes.
    has_deferred: bool,
}

impl PathCache {
    pub(crate) fn new(shared: &Exporters) -> Self {
        Self { shared: shared.clone(), ..Self::default() }
    }

    #[inline(always)]
    fn paths_of(&mut self, router: Router) -> Option<&mut PathTable> {
        if self.routers.get(self.last_index).is_none_or(|last| last.0 != router) {
            self.last_index = *self.indexes.get(&router)?;
        }
        Some(&mut self.routers[self.last_index].1)
    }

    /// Notes the arrival of some records. Returns whether the input has had only ingress records.
    #[inline(always)]
    pub(crate) fn admit(&mut self, has_egress: bool) -> bool {
        let had_egress = self.shared.has_egress.load(Relaxed);
        if has_egress && !had_egress {
            self.shared.has_egress.store(true, Relaxed);
        }
        if (has_egress || had_egress) && std::mem::take(&mut self.has_deferred) {
            self.routers.iter_mut().for_each(|(_, paths)| paths.pass_on_deferred());
        }
        !has_egress && !had_egress
    }

    /// Returns a router's paths, unless some may have been removed.
    #[inline(always)]
    fn current_paths(&mut self, router: Router) -> Option<&mut PathTable> {
        (self.shared.path_generation.load(Relaxed) == self.generation).then_some(())?;
        self.paths_of(router)
    }

    /// Finds the path of each of `rows`, and fetches its memory. Returns `None` unless all are known.
    #[inline(always)]
    pub(crate) fn find_all(
        &mut self,
        router: Router,
        rows: RowMask,
        interfaces: impl Fn(usize) -> Interfaces,
    ) -> Option<[Option<&Path>; ROWS_MAX]> {
        let paths = &*self.current_paths(router)?;
        let slots = paths.find_all(rows, interfaces)?;
        let mut found = [None; ROWS_MAX];
        rows_in(rows).for_each(|row| found[row] = paths.path_in(slots[row]).inspect(|path| path.prefetch()));
        Some(found)
    }

    /// Defers the bytes of ingress records. Does nothing and returns `None` unless all of their paths are known.
    #[inline(always)]
    pub(crate) fn defer_all(
        &mut self,
        (router, rows): (Router, RowMask),
        interfaces: impl Fn(usize) -> Interfaces,
        bytes: impl Fn(usize) -> f64,
        rate: impl Fn() -> f64,
        now_ns: i64,
    ) -> Option<()> {
        self.has_deferred = true;
        let paths = self.current_paths(router)?;
        let slots = paths.find_all(rows, interfaces)?;
        paths.defer(rows_in(rows).map(|row| (slots[row], bytes(row))), rate, now_ns);
        Some(())
    }

    /// Accounts for a record from the sender and on the path in `key`.
    #[inline(always)]
    pub(crate) fn observe(
        &mut self,
        key: (Address, PathKey),
        direction: usize,
        bytes: f64,
        rate: impl Fn() -> f64,
        now_ns: i64,
        counts: &mut Counts,
    ) -> Overlap {
        self.admit(direction == 1);
        let generation = self.shared.path_generation.load(Relaxed);
        if generation != self.generation {
            self.generation = generation;
            self.forget_removed();
        }
        let (source, (exporter, input, output)) = key;
        let found = match self.paths_of((source, exporter)).and_then(|paths| paths.get((input, output))) {
            Some(path) => path,
            None => self.add(key, now_ns),
        };
        let Some(path) = found else {
            counts.count(Counter::OptionsRefused);
            return Overlap::default();
        };
        path.observe(direction, bytes, rate, now_ns)
    }

    #[cold]
    fn forget_removed(&mut self) {
        self.refused_count = 0;
        self.shared.cold(|| {
            self.routers.retain_mut(|(_, paths)| {
                paths.retain(|path| path.is_some_and(|path| !path.is_removed.load(Relaxed)));
                !paths.is_empty()
            });
            self.indexes = self.routers.iter().map(|(router, _)| *router).zip(0..).collect();
        });
    }

    #[cold]
    fn add(&mut self, (source, key): (Address, PathKey), now_ns: i64) -> Option<&Path> {
        let (exporter, input, output) = key;
        self.shared.cold(|| {
            let path = self.shared.lock().path(source, key, now_ns);
            if path.is_some() || self.refused_count < REFUSED_MAX {
                self.refused_count += usize::from(path.is_none());
                let index = self.indexes.entry((source, exporter)).or_insert_with(|| {
                    self.routers.push(((source, exporter), PathTable::new()));
                    self.routers.len() - 1
                });
                self.routers[*index].1.insert((input, output), path);
            }
        });
        self.paths_of((source, exporter))?.get((input, output))?
    }
}

impl Exporters {
    /// Changes the [`version`](Self::version) if monitors have started or stopped. Call it before the last save.
    pub fn check_monitors(&self) {
        self.lock().check_monitors();
    }
}

impl Store {
    /// Finds or adds a path. Returns `None` if it is beyond the limit.
    fn path(&mut self, source: Address, key: PathKey, now_ns: i64) -> Option<Arc<Path>> {
        if let Some(path) = self.devices.get(&source)?.paths.get(&key) {
            return Some(path.clone());
        }
        let mut related = |input, output| self.path(source, (key.0, input, output), now_ns);
        let ends = match key {
            (_, 0, 0) => Ends::Neither,
            (_, _, 0) => Ends::Input { router: related(0, 0)? },
            (_, 0, output) => Ends::Output { router: related(0, 0)?, inbound: related(output, 0)? },
            (_, input, output) => Ends::Both([related(input, 0)?, related(0, output)?]),
        };
        self.path_quota.admit(source, 0).then_some(())?;
        // New pairs are too common to save each one at once.
        self.version += u64::from(!matches!(ends, Ends::Both(_)));
        let path = Arc::new(Path::new(ends, now_ns));
        self.devices.get_mut(&source)?.paths.insert(key, path.clone());
        Some(path)
    }

    fn monitors(&self, source: Address) -> impl Iterator<Item = Monitor<[u32; 2]>> {
        let paths = self.devices.get(&source).into_iter().flat_map(|device| &device.paths);
        paths.flat_map(|(&(exporter, input, output), path)| {
            let directions = (0..2).filter(move |&at| [input, output][at] != 0 && path.has_originals(at));
            directions.map(move |direction| (exporter.ip(), [input, output], direction == 1))
        })
    }

    /// Returns the monitors of a sender, which are saved with the first of its exporters.
    pub(super) fn saved_monitors(&self, key: ExporterKey) -> Vec<Monitor<[u32; 2]>> {
        let is_first = self.entries.range(..key).next_back().is_none_or(|(other, _)| other.source != key.source);
        if is_first { self.monitors(key.source).collect() } else { Vec::new() }
    }

    pub(super) fn restore_monitors(
        &mut self,
        source: Address,
        saved: &[Monitor<[u32; 2]>],
        now_ns: i64,
        counts: &mut Counts,
    ) {
        for &(exporter, [input, output], is_egress) in saved {
            match self.path(source, (exporter.into(), input, output), now_ns) {
                Some(path) => path.trust(is_egress.into()),
                None => counts.count(Counter::OptionsRefused),
            }
            self.has_egress.fetch_or(is_egress, Relaxed);
        }
    }

    fn check_monitors(&mut self) {
        let all = self.devices.keys().flat_map(|source| self.monitors(*source));
        let hash = all.fold(0, |hash, monitor| FixedState::with_seed(hash).hash_one(monitor));
        self.version += u64::from(std::mem::replace(&mut self.monitor_hash, hash) != hash);
    }

    /// Removes the paths without recent records, except those that the others refer to.
    pub(super) fn remove_unused_paths(&mut self, now_ns: i64) {
        fn keep(path: &Path) {
            path.is_removed.store(false, Relaxed);
            match &path.ends {
                Ends::Both(interfaces) => interfaces.iter().for_each(|path| keep(path)),
                Ends::Input { router: next } | Ends::Output { inbound: next, .. } => keep(next),
                Ends::Neither => {}
            }
        }
        self.path_quota.clear();
        for (&source, device) in &mut self.devices {
            device.paths.values().for_each(|path| {
                path.is_removed.store(path.is_expired(now_ns) && !path.is_contradicted(now_ns), Relaxed)
            });
            device.paths.values().filter(|path| !path.is_removed.load(Relaxed)).for_each(|path| keep(path));
            device.paths.retain(|_, path| !path.is_removed.load(Relaxed));
            device.paths.keys().for_each(|_| self.path_quota.add(source, 0));
        }
        self.check_monitors();
    }
}
