//! Saves the descriptions of the inputs, so that a search of the directory counts flows as the engine does.

use std::path::Path;

use eventstream_storage::checked_line;
use eventstream_storage::directory::DataDirectory;
use eventstream_storage::inventory::SOURCES;

use super::Catalog;
use crate::sources::{Kind, Source};

const LOG_TARGET: &str = "eventstream::storage::search";

fn read(directory: &Path) -> Vec<Source> {
    checked_line::decode(&std::fs::read(directory.join(SOURCES)).unwrap_or_default()).unwrap_or_default()
}

impl Catalog {
    /// Reads the inputs of the engine that last ran on a data directory.
    pub fn with_saved_sources(self, directory: &Path) -> Self {
        Self { sources: read(directory), ..self }
    }

    /// Saves the inputs that have flows or summaries, if they have changed.
    pub(crate) fn save_sources(&self, directory: &DataDirectory) {
        let needed = self.sources.iter().filter(|source| source.kind == Kind::Flow || !source.summaries.is_empty());
        let sources = Vec::from_iter(needed.cloned().map(|mut source| {
            if source.flow_topics().is_some_and(|own| !self.stores_all(&own)) {
                source.topic = None;
            }
            source
        }));
        if sources != read(directory.path())
            && let Err(error) = directory.replace(SOURCES, &checked_line::encode(&sources))
        {
            tracing::warn!(
                target: LOG_TARGET, %error,
                "cannot save the description of the inputs; until the next reload, a search with --directory may count \
                 flows differently"
            );
        }
    }
}
