//! The `alerts` thread, which gets each event into the log exactly once. It starts with the first event.
//!
//! An event is saved in the state file, together with the change that caused it, before it is published. It stays there
//! until this thread has read it back from the log. After a crash, the next run therefore knows which events to look
//! for, and publishes only those that it does not find. Deduplication alone would not do, because its window is short
//! and can be turned off.
//!
//! - **Overload**: if the file cannot be written, events are published anyway, and the write is repeated.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use eventstream_search::Stream;
use eventstream_storage::directory::DataDirectory;
use eventstream_storage::format::Contents;
use eventstream_storage::log::{Item, Start};
use eventstream_storage::state_file::StateFile;
use eventstream_storage::{Position, StorageError};
use eventstream_text::throttle::Throttle;
use serde::{Deserialize, Serialize};

use super::super::{DecodingHub, lock};
use super::LOG_TARGET;
use super::tracker::{Event, Rule};

const FILE: StateFile<SavedAlerts> = StateFile::ALERTS;
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Time after which an event that has not reached the log is published again. If the first copy was only held up, the
/// second one waits right behind it, and is dropped as a duplicate.
const RETRY_AFTER: Duration = Duration::from_secs(90);

/// The data directory, and the streams in which events can be stored.
pub struct AlertStore {
    pub directory: Arc<DataDirectory>,
    pub streams: Vec<Stream>,
}

/// For each stream, the epoch and the offset before which it has none of the unstored events.
type Cursors = BTreeMap<String, (u32, u64)>;

#[derive(Serialize, Deserialize)]
struct SavedAlerts {
    rules: BTreeMap<String, Rule>,
    unstored: Vec<Event>,
    cursors: Cursors,
}

/// The handle of the thread. Dropping it stops the thread.
pub(super) struct Journal {
    /// The thread's state. It is locked for as long as the thread runs.
    writer: Arc<Mutex<Writer>>,
    thread: Option<JoinHandle<()>>,
    is_stopping: Arc<AtomicBool>,
    pub is_persistent: bool,
}

struct Writer {
    hub: Arc<DecodingHub>,
    store: Option<AlertStore>,
    cursors: Cursors,
    /// The time at which this run last published each of the unstored events.
    published: HashMap<[u8; 16], Instant>,
    /// The events that the previous run may have published.
    inherited: HashSet<[u8; 16]>,
    read_errors: Throttle<60>,
}

impl Journal {
    pub fn restore(hub: Arc<DecodingHub>, store: Option<AlertStore>) -> Self {
        let (is_persistent, saved) =
            (store.is_some(), store.as_ref().and_then(|store| FILE.load(store.directory.path())));
        let mut writer = Writer {
            hub,
            store,
            cursors: Cursors::new(),
            published: HashMap::new(),
            inherited: HashSet::new(),
            read_errors: Throttle::default(),
        };
        if let Some(SavedAlerts { rules, unstored, cursors }) = saved {
            (writer.cursors, writer.inherited) = (cursors, unstored.iter().map(|event| event.id).collect());
            let mut tracker = lock(&writer.hub.alerts.tracker);
            (tracker.rules, tracker.unstored) = (rules, unstored);
        }
        Self { writer: Arc::new(writer.into()), thread: None, is_stopping: Arc::default(), is_persistent }
    }

    /// Wakes or starts the thread.
    pub fn wake(&mut self) {
        if let Some(thread) = &self.thread {
            return thread.thread().unpark();
        }
        let (writer, is_stopping) = (self.writer.clone(), self.is_stopping.clone());
        let run = move || {
            let mut writer = lock(&writer);
            while !is_stopping.load(Ordering::Relaxed) {
                let started = Instant::now();
                if writer.round() {
                    // The pause bounds the cost of a large state, and of reading a busy log.
                    std::thread::sleep(POLL_INTERVAL.max(started.elapsed().min(10 * POLL_INTERVAL)));
                } else {
                    std::thread::park();
                }
            }
        };
        let failed = |error| tracing::warn!(target: LOG_TARGET, %error, "cannot start the alerts thread; retrying");
        self.thread = std::thread::Builder::new().name("alerts".into()).spawn(run).map_err(failed).ok();
    }

    fn stop(&mut self) {
        self.is_stopping.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            thread.thread().unpark();
            let _ = thread.join();
        }
    }

    /// Stops the thread, saves the last changes, and queues their events. The next run confirms them.
    pub fn close(&mut self) {
        self.stop();
        let mut writer = lock(&self.writer);
        lock(&writer.hub.alerts.tracker).close();
        writer.round();
    }
}

impl Drop for Journal {
    fn drop(&mut self) {
        self.stop();
    }
}

impl Writer {
    /// Confirms, saves and publishes events. Returns whether there is more to do.
    fn round(&mut self) -> bool {
        let (hub, (stored, is_log_known)) = (self.hub.clone(), self.find_stored());
        let mut tracker = lock(&hub.alerts.tracker);
        let Some(store) = &self.store else {
            std::mem::take(&mut tracker.unstored).iter().for_each(|event| publish(&hub, event));
            tracker.is_changed = false;
            return false;
        };
        tracker.unstored.retain(|event| !stored.contains(&event.id));
        self.published.retain(|id, _| !stored.contains(id));
        self.inherited.retain(|id| !stored.contains(id));
        if self.published.is_empty() && self.inherited.is_empty() {
            self.cursors.clear();
        }
        for Stream { view, .. } in &store.streams {
            self.cursors.entry(view.stream.clone()).or_insert_with(|| (view.last_epoch(), view.end_offset()));
        }
        let is_changed = std::mem::take(&mut tracker.is_changed) || !stored.is_empty();
        let state = is_changed.then(|| SavedAlerts {
            rules: tracker.saved_rules(),
            unstored: tracker.unstored.clone(),
            cursors: self.cursors.clone(),
        });
        let is_due = |event: &&Event| match self.published.get(&event.id) {
            Some(published) => is_log_known && published.elapsed() >= RETRY_AFTER,
            None => is_log_known || !self.inherited.contains(&event.id),
        };
        let (mut subjects, has_unstored) = (HashSet::new(), !tracker.unstored.is_empty());
        let oldest = tracker.unstored.iter().filter(move |event| subjects.insert(&event.subject));
        let due = Vec::from_iter(oldest.filter(is_due).cloned());
        drop(tracker);

        let mut has_failed = false;
        if let Some(state) = state {
            let saved = FILE.save(&store.directory, &state);
            has_failed = saved.is_err();
            lock(&hub.alerts.tracker).is_changed |= has_failed;
            *lock(&hub.alerts.save_error) = saved.err().map(|error| error.to_string());
        }
        for event in due {
            self.published.insert(event.id, Instant::now());
            publish(&hub, &event);
        }
        has_failed || has_unstored
    }

    /// Reads the log from the cursors. Returns the awaited events that it has, and whether it certainly has no others.
    fn find_stored(&mut self) -> (HashSet<[u8; 16]>, bool) {
        let (mut found, mut is_certain) = (HashSet::new(), true);
        let is_awaiting = !self.published.is_empty() || !self.inherited.is_empty();
        for stream in self.store.iter().flat_map(|store| &store.streams).filter(|_| is_awaiting) {
            is_certain &= stream.is_current.as_ref().is_none_or(|is_current| is_current());
            let Some(cursor) = self.cursors.get_mut(&stream.view.stream) else { continue };
            let is_awaited = |id: &[u8; 16]| self.published.contains_key(id) || self.inherited.contains(id);
            if let Err(error) = scan(stream, cursor, |id| found.extend(is_awaited(&id).then_some(id))) {
                is_certain = false;
                if self.read_errors.allows() {
                    tracing::warn!(target: LOG_TARGET, %error, "cannot check that the events of alerts are stored; retrying");
                }
            }
        }
        (found, is_certain)
    }
}

/// Passes the ids from `cursor` to the current end of the stream to `each`, and advances the cursor.
fn scan(
    Stream { view, .. }: &Stream,
    cursor: &mut (u32, u64),
    mut each: impl FnMut([u8; 16]),
) -> Result<(), StorageError> {
    let (start, end) = (Position { epoch: cursor.0, offset: cursor.1 }, view.end());
    // Recovery may have truncated the log before the cursor.
    let reader = view.reader(Start::At(start), None).or_else(|gone| view.reader(Start::At(gone.first_valid), None));
    if let Ok(mut reader) = reader.map(|reader| reader.needing(Contents::IDS)) {
        while let Some(item) = reader.read_before(end.offset)? {
            if let Item::Record(record) = item {
                record.event().id().into_iter().for_each(&mut each);
            }
        }
    }
    *cursor = (end.epoch, end.offset);
    Ok(())
}

fn publish(hub: &DecodingHub, event: &Event) {
    hub.outbox.push_alert(event.id, &event.topic, &event.payload);
}
