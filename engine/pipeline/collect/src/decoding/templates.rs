//! Saves the templates and options of flow inputs in the data directory, and restores them at startup.
//!
//! - **Thread**: `summaries`.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use eventstream_decode::{Decoder, ExporterInfo};
use eventstream_storage::StorageError;
use eventstream_storage::directory::DataDirectory;
use eventstream_storage::state_file::StateFile;
use eventstream_storage::state_saver::Saver;
use serde::{Deserialize, Serialize};

use super::checkpoint::Checkpoints;
use super::{DecodingHub, DecodingState, InputIdentity, lock, template_format, unix_now_ns};

const FILE: StateFile = StateFile::TEMPLATES;
const SAVE_INTERVAL: Duration = Duration::from_millis(500);
/// The average rate of writing. It bounds the cost of senders that keep changing templates.
const BYTES_PER_S_MAX: f64 = 1e7;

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
    /// Saves the inputs' other state, if the run stops without handing it over. Returns whether that succeeded.
    on_stop: Box<dyn Fn(&DataDirectory) -> bool + Send>,
    checkpoints: Checkpoints,
    /// Whether the file has had a newer format. It is not replaced until the operator has moved it away.
    is_newer: bool,
    saver: Saver<u64>,
}

impl TemplateFile {
    /// Restores the saved templates. Call this before the ingest agents start.
    pub fn restore(
        hub: Arc<DecodingHub>,
        directory: Arc<DataDirectory>,
        on_stop: impl Fn(&DataDirectory) -> bool + Send + 'static,
    ) -> Self {
        let path = directory.path().join(FILE.name);
        let saved = read(&path);
        let is_newer = saved.as_ref().is_err_and(|error| error.kind() == ErrorKind::Unsupported);
        let saved = saved.unwrap_or_else(|error| {
            FILE.warn_unreadable(&StorageError::new(&path, "read", error));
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
            saver: Saver::new(FILE, directory, BYTES_PER_S_MAX, saved_version),
            is_newer,
            hub,
            on_stop: Box::new(on_stop),
        }
    }

    /// Starts a write if the templates or the running totals have changed and one is due.
    pub(super) fn save_if_due(&mut self) {
        self.checkpoints.save_if_due();
        if self.saver.is_due(SAVE_INTERVAL) {
            self.save();
        }
        self.hub.has_unsaved_templates.store(self.saver.error.is_some(), Ordering::Relaxed);
    }

    /// Saves the last changes at shutdown. Returns whether the inputs' other state was saved too.
    pub(super) fn close(&mut self) -> bool {
        self.checkpoints.saver.join();
        self.saver.join();
        self.hub.by_name().values().for_each(|state| state.exporters.check_monitors());
        self.save();
        self.saver.join();
        self.hub.has_unsaved_templates.store(self.saver.error.is_some(), Ordering::Relaxed);
        !self.hub.is_handing_over() && (self.on_stop)(&self.saver.directory)
    }

    fn save(&mut self) {
        let version = self.hub.template_version();
        if !self.saver.lacks(&version) {
            return;
        }
        let hub = self.hub.clone();
        let newer = self.is_newer.then(|| self.saver.directory.path().join(FILE.name));
        self.saver.start(version, move || {
            if let Some(Err(error)) = newer.map(|path| read(&path)) {
                return Err(io::Error::other(format!("{error}, or move the file away")));
            }
            let inputs = hub.by_name().into_iter().map(|(name, state)| (name, saved_exporters(&state)));
            Ok(template_format::encode(inputs)?)
        });
    }
}
