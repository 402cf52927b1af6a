//! Creates the tables of event ids, and fills them with the ids that an earlier run has saved or stored.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use eventstream_cluster::CommittedIds;
use eventstream_config::{Config, Input};
use eventstream_core::dedup::{Claimer, DedupConfig, DedupTable, EventId, Restore, Scope};
use eventstream_core::frame::{Priority, Transport};
use eventstream_core::runtime::clock::{Nanos, unix_now};
use eventstream_dispatch::id_loader::{DedupRules, IdLoader};
use eventstream_handover::state::{FormerDedup, State};
use eventstream_ingest::inputs::GRACE_NS;
use eventstream_storage::format::Contents;
use eventstream_storage::log::{EventLog, Start, View};

use super::Context;
use super::logging::Logging;
use super::topics::claiming;
use crate::engine::EngineError;
use crate::engine::ids::IdKeeper;
use crate::engine::ids::file::IdFile;
use crate::engine::ids::saved::{self, Header, SavedIds};

const LOG_TARGET: &str = "eventstream::engine::logging";
/// Maximum number of records from before the window that a start reads, to keep the producers' highest numbers.
const OLD_RECORDS_MAX: u64 = 1 << 22;

pub(super) fn table_config(config: &Config) -> DedupConfig {
    let limit = |configured: Option<u32>| configured.map_or(u64::MAX, u64::from);
    let host = rustix::system::sysinfo();
    DedupConfig {
        capacity: limit(config.dedup.capacity),
        memory_bytes: config.share_of_limit(1, host.totalram * u64::from(host.mem_unit)),
        producers: if config.gap_tracking.enabled { limit(config.gap_tracking.producers) } else { 0 },
        // Without a log, an event is usually complete at the end of its burst.
        in_flight_max: if config.storage.directory.is_some() || config.has_windows() { usize::MAX } else { 2048 },
        ..DedupConfig::unlimited(config.dedup.window.as_nanos() as Nanos)
    }
}

/// Allocates the workers' table, if anything uses it.
pub(super) fn allocate(config: &Config) -> Option<Claimer> {
    let is_used = claiming(config).contains(&true) || config.gap_tracking.enabled;
    is_used.then(|| Claimer { table: DedupTable::new(table_config(config)), scope: config.dedup.id_scope() })
}

/// The records that a start must read from the event log.
enum Missing {
    Nothing,
    DeadLetters,
    /// The dead letters, and the records that were stored after this header's snapshot had begun.
    Tail(Header),
    /// The dead letters and the records of a whole window.
    Window {
        has_numbers: bool,
    },
}

/// The tables to fill, and the sources of their ids.
pub(super) struct Restoring<'a> {
    pub context: &'a Context<'a>,
    pub claimer: &'a Claimer,
    pub cluster: Option<Arc<CommittedIds>>,
    pub log: Option<&'a Logging>,
}

impl Restoring<'_> {
    /// Fills the tables. Call this before any other use of an id.
    pub fn restore(self, previous: Option<&mut State>) -> Result<IdKeeper, EngineError> {
        let settings = saved::settings(self.context.config);
        let file = self.log.map(|log| IdFile::new(log.directory(), views(log).collect()));
        let (former, bytes) = previous.map(|it| (it.dedup.take(), std::mem::take(&mut it.ids))).unwrap_or_default();
        let handed_over = match former {
            Some(former) => self.take_over_former(&former, &bytes, &settings),
            None => SavedIds::decode(bytes).and_then(|saved| self.take_over(&saved, &settings)),
        };
        let missing = handed_over.or_else(|| self.resume(file.as_ref()?.read()?, &settings));
        if let Some(log) = self.log {
            self.load(log, missing.unwrap_or(Missing::Window { has_numbers: false }))?;
        }
        Ok(IdKeeper::new(self.claimer.table.clone(), self.cluster, self.context.run.clock.clone(), settings, file))
    }

    fn take_over(&self, saved: &SavedIds, settings: &str) -> Option<Missing> {
        let has_dead_letters = self.log.is_some();
        self.fill(saved, Restore { elapsed_ns: 0, is_current: true, has_ids: true, has_dead_letters })?;
        Some(if saved.header.settings == settings { Missing::Nothing } else { Missing::Window { has_numbers: true } })
    }

    /// Takes over from release 0.6.0, which saves each id with its time and whether it is a dead letter.
    fn take_over_former(&self, former: &FormerDedup, bytes: &[u8], settings: &str) -> Option<Missing> {
        let has_scope = former.topic_secret.map_or(self.claimer.scope == Scope::Global, Scope::inherit_secret);
        let now = self.context.run.clock.now();
        let decode = |entry: &[u8; 25]| {
            let (id, rest) = entry.split_first_chunk()?;
            let (time, is_dead_letter) = rest.split_first_chunk()?;
            (is_dead_letter == [0]).then(|| (EventId(*id), Nanos::from_le_bytes(*time).min(now)))
        };
        self.claimer.table.restore_former(bytes.as_chunks().0.iter().filter_map(decode));
        let is_complete = has_scope && saved::without_capacity(&former.settings) == settings;
        Some(if is_complete { Missing::DeadLetters } else { Missing::Window { has_numbers: false } })
    }

    /// Restores the file's ids, unless reading the window is less work.
    fn resume(&self, saved: SavedIds, settings: &str) -> Option<Missing> {
        let (log, header) = (self.log?, &saved.header);
        let start_of = |view: &View| header.streams.get(&*view.stream).map_or(0, |[before, _]| before.offset);
        let tail_count: u64 = views(log).map(|view| view.end_offset().saturating_sub(start_of(&view))).sum();
        let is_current = header.is_final && tail_count == 0 && log.crashed_run.is_none();
        let elapsed_ns = if tail_count == 0 { 0 } else { last_record_ns(log).saturating_sub(header.unix_ns) };
        let config = self.claimer.table.ids().config();
        let is_useful = elapsed_ns <= config.window_ns || config.tracks_gaps() && tail_count <= OLD_RECORDS_MAX;
        let has_settings = header.settings == settings;
        (is_current || is_useful && has_settings).then_some(())?;
        self.fill(&saved, Restore { elapsed_ns, is_current, has_ids: has_settings, has_dead_letters: false })?;
        Some(match (has_settings, is_current) {
            (true, true) => Missing::DeadLetters,
            (true, false) => Missing::Tail(saved.header),
            (false, _) => Missing::Window { has_numbers: true },
        })
    }

    fn fill(&self, saved: &SavedIds, how: Restore) -> Option<()> {
        if !saved.local.is_empty() {
            Scope::inherit_secret(saved.header.secret).then_some(())?;
            self.claimer.table.restore(&saved.local, self.context.run.clock.now(), how)?;
        }
        // The node drops these numbers if its log does not continue them.
        let numbers = Restore { elapsed_ns: 0, is_current: true, has_ids: false, has_dead_letters: false };
        if let Some(ids) = &self.cluster
            && ids.table.restore(&saved.cluster, 0, numbers).is_some()
        {
            ids.followed_ns.store(saved.header.followed_ns, Ordering::Relaxed);
        }
        Some(())
    }

    /// Inserts the ids of stored events as processed, and those in the `failed` queue as dead letters.
    ///
    /// Only topics and classes with deduplication are loaded. Other events were never in the table, so their ids must not
    /// drop new events after a restart.
    fn load(&self, log: &Logging, missing: Missing) -> Result<(), EngineError> {
        let Self { context, claimer, .. } = *self;
        let table = claimer.table.ids();
        // If the clock has jumped forward, the most recent records must still fall inside the window.
        let unix_ns = unix_now().min(last_record_ns(log));
        let since_ns = unix_ns.saturating_sub(table.config().window_ns);
        let rules = DedupRules {
            topics: context.topics.load().1,
            parser: context.parser(Transport::Tcp, Priority::Critical),
            classes: context.config.dedup.by_class(),
            inputs: context.config.inputs.iter().filter(|input| input.id.is_some()).map(Input::topics).collect(),
        };
        let lacks_numbers = matches!(missing, Missing::Tail(_) | Missing::Window { has_numbers: false });
        let follows_numbers = lacks_numbers && table.config().tracks_gaps();
        let loader = IdLoader { claimer, rules, now: context.run.clock.now(), unix_ns, follows_numbers };
        let mut processed = 0;
        for view in views(log) {
            let start = match &missing {
                Missing::Nothing => return Ok(()),
                Missing::DeadLetters => break,
                Missing::Tail(header) => header.streams.get(&*view.stream).map(|[before, _]| Start::At(*before)),
                Missing::Window { .. } => None,
            };
            let tail = start.and_then(|start| view.reader(start, None).ok());
            if tail.is_none() && view.last_deleted_ns().is_some_and(|deleted_ns| deleted_ns > since_ns) {
                tracing::warn!(
                    target: LOG_TARGET,
                    stream = %view.stream,
                    "retention has deleted events of the last dedup.window_ms, so resent copies of them are stored \
                     again; give the stream more space"
                );
            }
            let recent = view.reader_of_appended(since_ns)?;
            let recent_offset = recent.offset();
            processed += loader.insert_all(tail.unwrap_or(recent).needing(Contents::IDS), recent_offset)?;
        }
        if follows_numbers {
            table.drop_gaps_of_stored(loader.now.saturating_sub(GRACE_NS));
        }
        // Skip the `shed` queue, because shed events never claimed their ids.
        let mut reader = log.failed.letters().reader_of_ids(since_ns)?;
        let mut dead_lettered = 0;
        while let Some(letter) = reader.read()? {
            dead_lettered += u64::from(loader.insert_dead_letter(&letter));
        }
        tracing::info!(target: LOG_TARGET, processed, dead_lettered, "loaded event ids for deduplication");
        Ok(())
    }
}

/// Returns all streams, including those that are no longer configured.
fn views(log: &Logging) -> impl Iterator<Item = Arc<View>> {
    log.streams.logs().iter().map(EventLog::view).chain(log.former.iter().cloned())
}

fn last_record_ns(log: &Logging) -> u64 {
    let logs = log.streams.logs().iter().chain([log.failed.log()]);
    logs.filter_map(EventLog::last_record_ns).max().unwrap_or(u64::MAX)
}
