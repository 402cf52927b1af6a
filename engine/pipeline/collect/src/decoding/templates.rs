//! Saves the templates and options of flow inputs in the data directory, and restores them at startup.
//!
//! - **Thread**: the `summaries` thread decides when to save. A short-lived thread writes, so that a slow disk does not
//!   delay a window.
//! - **Overload**: after a failed write, the old file stays, and the write is repeated.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use eventstream_decode::{Decoder, ExporterInfo};
use eventstream_storage::directory::DataDirectory;
use eventstream_storage::inventory::expect_file;
use serde::{Deserialize, Serialize};

use super::checkpoint::Checkpoints;
use super::{DecodingHub, DecodingState, InputIdentity, lock, template_format, unix_now_ns};

const LOG_TARGET: &str = "eventstream::engine::decoding";
const FILE: &str = "templates";
const SAVE_INTERVAL: Duration = Duration::from_millis(500);
/// The pause after a save, as a multiple of its duration. It bounds the cost of senders that keep changing templates.
const PAUSE_FACTOR: u32 = 10;

/// The exporters of each input, by the input's name.
pub(crate) type ExportersByInput = BTreeMap<String, Vec<ExporterInfo>>;

/// An exporter in the file.
#[derive(Serialize, Deserialize)]
struct SavedExporter {
    #[serde(flatten)]
    info: ExporterInfo,
    /// Set on each input's first exporter, where older versions ignore it.
    #[serde(skip_serializing_if = "Option::is_none")]
    input: Option<InputIdentity>,
}

fn saved_exporters(state: &DecodingState) -> Vec<SavedExporter> {
    let mut input = Some(lock(&state.identity).clone());
    let exporters = state.exporters.list().into_iter().filter(ExporterInfo::is_worth_saving);
    exporters.map(|info| SavedExporter { info, input: input.take() }).collect()
}

fn read(path: &Path) -> io::Result<BTreeMap<String, Vec<SavedExporter>>> {
    match std::fs::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(BTreeMap::new()),
        bytes => template_format::decode(&bytes?),
    }
}

impl DecodingHub {
    /// Returns the exporters of all inputs that have any.
    pub fn exporters(&self) -> ExportersByInput {
        let inputs = self.by_name().into_iter().map(|(name, state)| (name, state.exporters.list()));
        inputs.filter(|(_, exporters)| !exporters.is_empty()).collect()
    }

    /// Returns only the counters of the exporters that have lost or dropped data.
    pub fn exporter_losses(&self) -> ExportersByInput {
        self.by_name().into_iter().map(|(name, state)| (name, state.exporters.losses())).collect()
    }

    /// Returns a number that increases whenever a template, an option or an input's identity changes.
    fn template_version(&self) -> u64 {
        lock(&self.inputs)
            .iter()
            .map(|state| state.exporters.version() + state.identity_version.load(Ordering::Relaxed))
            .sum()
    }
}

pub struct TemplateFile {
    hub: Arc<DecodingHub>,
    directory: Arc<DataDirectory>,
    /// Saves the inputs' other state, if the run stops without handing it over. Returns whether that succeeded.
    on_stop: Box<dyn Fn(&DataDirectory) -> bool + Send>,
    checkpoints: Checkpoints,
    saved_version: u64,
    /// Whether the file has a newer format. It is not replaced until the operator has moved it away.
    is_newer: bool,
    next_save: Instant,
    /// The running write. It returns the version that it saved, and the time of the next save.
    writer: Option<JoinHandle<(Result<u64, String>, Instant)>>,
}

impl TemplateFile {
    /// Restores the saved templates. Call this before the ingest agents start.
    pub fn restore(
        hub: Arc<DecodingHub>,
        directory: Arc<DataDirectory>,
        on_stop: impl Fn(&DataDirectory) -> bool + Send + 'static,
    ) -> Self {
        let path = directory.path().join(FILE);
        let saved = read(&path);
        let is_newer = saved.as_ref().is_err_and(|error| error.kind() == ErrorKind::Unsupported);
        let saved = saved.unwrap_or_else(|error| {
            tracing::warn!(
                target: LOG_TARGET, file = %eventstream_storage::pinned::shown(&path).display(), %error,
                "cannot read the saved flow templates; flows wait until their exporters send the templates again"
            );
            BTreeMap::new()
        });
        let (mut old, mut exporters, mut is_outdated) = (Vec::new(), Vec::new(), false);
        for (name, saved) in saved {
            old.push(saved[0].input.clone().unwrap_or_else(|| InputIdentity::named(&name, Some(Decoder::Flow))));
            exporters.push(Vec::from_iter(saved.into_iter().map(|exporter| exporter.info)));
        }
        for (state, index) in hub.successors(&old) {
            // Templates that the previous run has handed over are at least as new as the file.
            if state.exporters.version() == 0 {
                state.counts.add(&state.exporters.restore(&exporters[index], unix_now_ns()));
            }
            is_outdated |= *lock(&state.identity) != old[index];
        }
        let saved_version = if is_outdated { 0 } else { hub.template_version() };
        Self {
            checkpoints: Checkpoints::new(hub.clone(), directory.clone()),
            saved_version,
            is_newer,
            hub,
            directory,
            on_stop: Box::new(on_stop),
            next_save: Instant::now(),
            writer: None,
        }
    }

    /// Starts a write if the templates or the running totals have changed and one is due.
    pub(super) fn save_if_due(&mut self) {
        self.checkpoints.save_if_due();
        if self.writer.as_ref().is_some_and(JoinHandle::is_finished) {
            self.join();
        }
        if self.writer.is_none() && Instant::now() >= self.next_save {
            self.start_write();
        }
    }

    /// Saves the last changes at shutdown. Returns whether the inputs' other state was saved too.
    pub(super) fn close(&mut self) -> bool {
        self.checkpoints.join();
        self.join();
        self.hub.by_name().values().for_each(|state| state.exporters.check_monitors());
        self.start_write();
        self.join();
        !self.hub.is_handing_over() && (self.on_stop)(&self.directory)
    }

    fn start_write(&mut self) {
        let version = self.hub.template_version();
        if version == self.saved_version {
            return;
        }
        let (hub, directory, is_newer) = (self.hub.clone(), self.directory.clone(), self.is_newer);
        let write = move || {
            let path = directory.path().join(FILE);
            if is_newer && let Err(error) = read(&path) {
                let error =
                    format!("{}: {error}, or move the file away", eventstream_storage::pinned::shown(&path).display());
                return (Err(error), Instant::now() + SAVE_INTERVAL);
            }
            let (started, inputs) = (Instant::now(), hub.by_name());
            let inputs = inputs.iter().map(|(name, state)| (name.clone(), saved_exporters(state)));
            let text = template_format::encode(inputs).map_err(|error| error.to_string());
            let written = text.and_then(|text| directory.replace(FILE, &text).map_err(|error| error.to_string()));
            let written = written.inspect(|()| expect_file(&path, 1));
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
            Ok(version) => (self.saved_version, self.is_newer) = (version, false),
            Err(_) if was_failing => {}
            Err(error) => tracing::warn!(
                target: LOG_TARGET, %error,
                "cannot save the flow templates; retrying. After a restart, flows would wait for their templates"
            ),
        }
    }
}
