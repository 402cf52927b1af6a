//! Reports the dates of the certificates and CAs that the configuration names.
//!
//! New connections use a replaced file without a reload, so the files are read again from time to time.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use eventstream_net::tls::Validity;
use eventstream_text::prometheus::Family;
use serde_json::{Value, json};

use crate::config::{Config, TlsFiles, system_ca_paths};
use crate::sync::lock;

pub const METRIC: &str = "certificate_expiry_timestamp_seconds";
pub const METRIC_HELP: &str = "Expiry time of each certificate and CA, by `setting` and `subject`, as Unix time.";

const READ_INTERVAL: Duration = Duration::from_secs(10);

struct WatchedFile {
    setting: String,
    path: PathBuf,
    /// The last contents that could be read, by subject.
    dates: BTreeMap<String, Validity>,
    read_at: Option<Instant>,
}

static FILES: Mutex<Vec<WatchedFile>> = Mutex::new(Vec::new());

/// Returns the settings and paths of a section's certificates. The system's CAs are left to the system's updates.
pub fn files(section: &str, tls: Option<&TlsFiles>) -> Vec<(String, PathBuf)> {
    let files = tls.into_iter().flat_map(TlsFiles::files);
    let own = files.filter(|(key, path)| *key != "key_file" && system_ca_paths().all(|system| system != *path));
    own.map(|(key, path)| (format!("{section}.tls.{key}"), path.to_owned())).collect()
}

/// Reports these files, each with its setting, instead of the earlier ones.
pub fn watch(files: impl Iterator<Item = (String, PathBuf)>) {
    let watched = files.map(|(setting, path)| WatchedFile { setting, path, dates: BTreeMap::new(), read_at: None });
    *lock(&FILES) = watched.collect();
}

pub fn watch_bridges(config: &Config) {
    let of_targets =
        config.bridges.iter().map(|it| files(&format!("bridges[{}]", it.name), it.target.destination().tls.as_ref()));
    watch(of_targets.flatten().chain(files("engine", config.engine.tls.as_ref())));
}

fn current() -> MutexGuard<'static, Vec<WatchedFile>> {
    let mut files = lock(&FILES);
    for file in files.iter_mut().filter(|file| file.read_at.is_none_or(|at| at.elapsed() >= READ_INTERVAL)) {
        file.read_at = Some(Instant::now());
        let dates = Validity::in_file(&file.path, file.setting.ends_with("cert_file"));
        if !dates.is_empty() {
            file.dates = dates;
        }
    }
    files
}

/// Returns the entries for the engine's report.
pub fn reports() -> Vec<Value> {
    let mut reports = Vec::new();
    for WatchedFile { setting, path, dates, .. } in current().iter() {
        reports.extend(dates.iter().map(|(subject, validity)| {
            json!({
                "setting": setting, "file": path.display().to_string(), "subject": subject,
                "valid_from_s": validity.from_s, "expires_s": validity.until_s,
            })
        }));
    }
    reports
}

pub fn metrics() -> String {
    let mut text = String::new();
    let name = format!("eventstream_gateway_{METRIC}");
    let mut family = Family::new(&mut text, &name, "gauge", METRIC_HELP);
    for WatchedFile { setting, dates, .. } in current().iter() {
        for (subject, validity) in dates {
            family.sample([("setting", setting.as_str()), ("subject", subject.as_str())], validity.until_s);
        }
    }
    text
}
