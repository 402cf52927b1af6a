//! Saves the descriptions of the inputs, so that a search of the directory counts flows as the engine does.

use std::path::Path;

use eventstream_storage::directory::DataDirectory;
use eventstream_storage::state_file::StateFile;

use super::Catalog;
use crate::sources::{Kind, Source};

const FILE: StateFile<Vec<Source>> = StateFile::SOURCES;

impl Catalog {
    /// Reads the inputs of the engine that last ran on a data directory.
    pub fn with_saved_sources(self, directory: &Path) -> Self {
        Self { sources: FILE.load(directory).unwrap_or_default(), ..self }
    }

    /// Saves the inputs that have flows or summaries, if they have changed or the file is corrupt.
    pub(crate) fn save_sources(&self, directory: &DataDirectory) {
        let needed = self.sources.iter().filter(|source| source.kind == Kind::Flow || !source.summaries.is_empty());
        let sources = Vec::from_iter(needed.cloned().map(|mut source| {
            if source.flow_topics().is_some_and(|own| !self.stores_all(&own)) {
                source.topic = None;
            }
            source
        }));
        let saved = FILE.read(directory.path()).inspect_err(|error| FILE.warn_unreadable(error));
        if !saved.is_ok_and(|saved| saved.unwrap_or_default() == sources)
            && let Err(error) = FILE.save(directory, &sources)
        {
            FILE.warn_unsaved(&error);
        }
    }
}
