//! Saves the templates and options of flow inputs in the data directory, and restores them at startup.
//!
//! - **Thread**: the `summaries` thread decides when to save. A short-lived thread writes, so that a slow disk does not
//!   delay a window.
//! - **Overload**: after a failed write, the old file stays, and the write is repeated.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use eventstream_decode::ExporterInfo;

use super::{DecodingHub, DecodingState, lock, unix_now_ns};
use crate::storage::directory::DataDirectory;

const LOG_TARGET: &str = "eventstream::engine::decoding";
const FILE: &str = "templates";
const SAVE_INTERVAL: Duration = Duration::from_millis(500);
/// The pause after a save, as a multiple of its duration. It bounds the cost of senders that keep changing templates.
const PAUSE_FACTOR: u32 = 10;

/// The exporters of each input, by the input's name.
pub(crate) type ExportersByInput = BTreeMap<String, Vec<ExporterInfo>>;

impl DecodingHub {
    /// Returns the exporters of all inputs that have any.
    pub fn exporters(&self) -> ExportersByInput {
        let inputs = lock(&self.inputs).clone();
        let list = |state: &Arc<DecodingState>| (lock(&state.name).clone(), state.exporters.list());
        inputs.iter().map(list).filter(|(_, exporters)| !exporters.is_empty()).collect()
    }

    /// Returns a number that increases whenever a template or option changes.
    fn template_version(&self) -> u64 {
        lock(&self.inputs).iter().map(|state| state.exporters.version()).sum()
    }
}

pub(crate) struct TemplateFile {
    hub: Arc<DecodingHub>,
    directory: Arc<DataDirectory>,
    saved_version: u64,
    next_save: Instant,
    /// The running write. It returns the version that it saved, and the time of the next save.
    writer: Option<JoinHandle<(Result<u64, String>, Instant)>>,
}

impl TemplateFile {
    /// Restores the saved templates. Call this before the ingest agents start.
    pub fn restore(hub: Arc<DecodingHub>, directory: Arc<DataDirectory>) -> Self {
        let path = directory.path().join(FILE);
        let saved: Result<ExportersByInput, String> = match std::fs::read(&path) {
            Ok(bytes) => serde_json::from_slice(&bytes).map_err(|error| error.to_string()),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(BTreeMap::new()),
            Err(error) => Err(error.to_string()),
        };
        let saved = saved.unwrap_or_else(|error| {
            tracing::warn!(
                target: LOG_TARGET, file = %path.display(), %error,
                "cannot read the saved flow templates; flows wait until their exporters send the templates again"
            );
            BTreeMap::new()
        });
        for state in lock(&hub.inputs).iter() {
            let exporters = saved.get(&*lock(&state.name)).map_or(&[][..], Vec::as_slice);
            state.counts.add(&state.exporters.restore(exporters, unix_now_ns()));
        }
        Self { saved_version: hub.template_version(), hub, directory, next_save: Instant::now(), writer: None }
    }

    /// Starts a write if the templates have changed and one is due.
    pub(super) fn save_if_due(&mut self) {
        if self.writer.as_ref().is_some_and(JoinHandle::is_finished) {
            self.join();
        }
        if self.writer.is_none() && Instant::now() >= self.next_save {
            self.start_write();
        }
    }

    /// Saves the last changes at shutdown.
    pub(super) fn close(&mut self) {
        self.join();
        self.start_write();
        self.join();
    }

    fn start_write(&mut self) {
        let version = self.hub.template_version();
        if version == self.saved_version {
            return;
        }
        let (hub, directory) = (self.hub.clone(), self.directory.clone());
        let write = move || {
            let (started, mut inputs) = (Instant::now(), hub.exporters());
            inputs.values_mut().for_each(|exporters| exporters.retain(|exporter| !exporter.templates.is_empty()));
            let text = serde_json::to_string(&inputs).map_err(|error| error.to_string());
            let written = text.and_then(|text| directory.replace(FILE, &text).map_err(|error| error.to_string()));
            (written.map(|()| version), Instant::now() + SAVE_INTERVAL.max(started.elapsed() * PAUSE_FACTOR))
        };
        match std::thread::Builder::new().name("templates".into()).spawn(write) {
            Ok(writer) => self.writer = Some(writer),
            Err(error) => self.record((Err(error.to_string()), Instant::now() + SAVE_INTERVAL)),
        }
    }

    fn join(&mut self) {
        if let Some(Ok(result)) = self.writer.take().map(JoinHandle::join) {
            self.record(result);
        }
    }

    fn record(&mut self, (result, next_save): (Result<u64, String>, Instant)) {
        self.next_save = next_save;
        let was_failing = self.hub.has_unsaved_templates.swap(result.is_err(), Ordering::Relaxed);
        match result {
            Ok(version) => self.saved_version = version,
            Err(_) if was_failing => {}
            Err(error) => tracing::warn!(
                target: LOG_TARGET, %error,
                "cannot save the flow templates; retrying. After a restart, flows would wait for their templates"
            ),
        }
    }
}
