//! Finds stored events that would expire sooner than the limits of their topic say. An event stays in the stream that it
//! was written to, also when its topic moves to another one.

use std::sync::Arc;
use std::time::{Duration, Instant};

use eventstream_config::Config;
use eventstream_control::topology::size;
use eventstream_storage::directory::DataDirectory;
use eventstream_storage::last_limits;
use eventstream_storage::log::{Query, View};
use eventstream_subscribe::durable::SavedLayouts;

use super::summary::age_text;

/// Limits the search for an affected event, which also delays a start.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(1);

pub fn warnings(config: &Config) -> Vec<String> {
    let Some(path) = &config.storage.directory else { return Vec::new() };
    let (routes, mut warnings) = (config.routes(), Vec::new());
    let directory = match DataDirectory::open_read_only(path) {
        Ok(directory) => directory,
        Err(error) if routes.len() > 1 && error.error.kind() == std::io::ErrorKind::PermissionDenied => {
            return vec![format!(
                "the retention of stored events was not checked: {error}; run this as the engine's user"
            )];
        }
        Err(_) => return warnings,
    };
    let (layouts, mut catalog) = (SavedLayouts::of(&directory), None);
    let replicated = routes.iter().map(|(name, _)| (*name).to_owned()).filter(|name| config.is_replicated(name));
    for from in directory.streams().unwrap_or_default().into_iter().chain(replicated) {
        let configured = limits(config, &from);
        let Some((bytes, age)) = configured.or_else(|| last_limits(&directory, &from)) else { continue };
        for (to, _) in routes.iter().filter(|(to, _)| layouts.may_move(&from, to, &routes)) {
            let Some((new_bytes, new_age)) = limits(config, to) else { continue };
            let (key, limit) = match age.filter(|age| new_age.is_none_or(|new| *age < new)) {
                Some(age) => ("retention_age_ms", format!("after {}", age_text(age))),
                // A stream that is no longer configured does not grow.
                None if configured.is_some() && bytes < new_bytes => {
                    ("retention_bytes", format!("beyond {}", size(bytes)))
                }
                None => continue,
            };
            let catalog = catalog.get_or_insert_with(|| eventstream_data_cli::search_catalog(path));
            let found = match catalog {
                Ok(catalog) => catalog.view(&from).and_then(|view| find_moved(config, view, to)),
                Err(_) => Some(UNCERTAIN.to_owned()),
            };
            warnings.extend(found.map(|found| {
                format!(
                    "stream {from} {found} that now belong in stream {to}. They do not move, so retention deletes them \
                     {limit}; to keep them, give {from} the {key} of {to} until they have expired"
                )
            }));
        }
    }
    warnings
}

const UNCERTAIN: &str = "may have stored events";

/// Returns the size and age limits of a configured stream.
fn limits(config: &Config, stream: &str) -> Option<(u64, Option<Duration>)> {
    if config.cluster.is_on() && *config.cluster.stream == *stream {
        let policy = config.main_stream_policy();
        return Some((policy.retention_bytes, policy.retention_age));
    }
    let (_, policy) = config.storage.policies().find(|(name, _)| *name == stream)?;
    Some((policy.retention_bytes, policy.retention_age))
}

/// Describes the events in `view` whose topics belong in the stream `to`. Returns `None` if there are none.
fn find_moved(config: &Config, view: &Arc<View>, to: &str) -> Option<String> {
    let (routes, deadline) = (config.routes(), Instant::now() + SEARCH_TIMEOUT);
    let belongs = |topic: &[u8]| {
        let route = routes.iter().find(|(_, filters)| filters.is_empty() || filters.iter().any(|it| it.matches(topic)));
        route.is_some_and(|(name, _)| *name == to)
    };
    let topics = routes.iter().find(|(name, _)| *name == to)?.1.to_vec();
    let mut search = view.search(Query { topics, ..Query::default() });
    while Instant::now() < deadline && search.advance().transpose()?.is_ok() {
        if let Some(record) = search.records().find(|record| belongs(record.event().topic_bytes())) {
            return Some(format!("has stored events, such as on {},", record.event().topic().escape_debug()));
        }
    }
    Some(UNCERTAIN.to_owned())
}
