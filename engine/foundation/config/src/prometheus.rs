//! The settings of `/metrics/statsd` for one input, and its mapping file.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use eventstream_exporter::{Mapping, Options};
use eventstream_settings::{Computed, Findings, nullable, range, settings, string};
use eventstream_text::yaml;

use super::{Config, Position};

const FILE_BYTES_MAX: usize = 4 << 20;
/// Maximum number of warnings about one file.
const WARNINGS_MAX: usize = 50;

settings! {
    /// The settings with which the series of a statsd input appear at `/metrics/statsd`.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct StatsdPrometheus: Default, Serialize {
        /// A mapping file of statsd_exporter. A relative path starts at the directory of this configuration file.
        /// Native histograms, `buf_cap` and unknown options are ignored, each with a warning. A quantile's `error` has
        /// no effect: each age bucket keeps 256 different values with seven digits, and then merges neighbors.
        mapping_file: Option<PathBuf> => nullable(string("a path"));
        /// Time after which a series without values is removed, in milliseconds, unless the mapping file has a `ttl`.
        /// 0 keeps it forever.
        pub ttl_ms as "ttl": u64 = 86_400_000 => range(0, 31_536_000_000, "ms");
        /// Maximum number of series on the page. A histogram counts as one. 0 leaves this input out. Series can take 4
        /// KiB on average, and a busy summary takes up to 10 KiB. All inputs share a sixteenth of the cgroup's memory
        /// limit. A series is left out as `limit` beyond that, as `conflict` if its name has another type, or as
        /// `invalid` if it has over 64 labels or a counter's flush is negative.
        pub max_series: usize = 100_000 => range(0, 4_000_000, "series");
        /// The contents of `mapping_file`. They are part of the settings, so that a reload notices a change.
        mapping: Arc<Mapping> => Computed;
    }
}

impl StatsdPrometheus {
    /// Returns the settings in the exporter's terms.
    pub fn options(&self, flush: Duration) -> Options {
        let ttl = Duration::from_millis(self.ttl_ms);
        Options { mapping: self.mapping.clone(), ttl, max_series: self.max_series, flush, max_bytes: None, scope: None }
    }
}

/// Returns the mapping in a file, and the warnings about it.
fn read(path: &Path) -> Result<(Mapping, Vec<String>), String> {
    let name = path.display();
    let text = eventstream_text::file::read_text(path, FILE_BYTES_MAX)?;
    let located = |yaml::Error { at: Position { line, column }, key, message }: yaml::Error| {
        format!("{name}:{line}:{column}: {key}{}{message}", if key.is_empty() { "" } else { ": " })
    };
    let (mapping, warnings) = Mapping::parse(&text).map_err(located)?;
    let omitted =
        warnings.len().checked_sub(WARNINGS_MAX + 1).map(|more| format!("{name}: {} more warnings", more + 1));
    Ok((mapping, warnings.into_iter().take(WARNINGS_MAX).map(located).chain(omitted).collect()))
}

impl Config {
    /// Reads the mapping files of the configuration in `file_name`. Returns the warnings about them.
    pub(super) fn read_mapping_files(&mut self, file_name: &str, findings: &Findings) -> Vec<String> {
        let mut warnings = Vec::new();
        for (index, input) in self.inputs.iter_mut().enumerate() {
            let Some(settings) = input.decoding.as_mut().map(|decoding| &mut decoding.prometheus) else { continue };
            let Some(path) = &mut settings.mapping_file else { continue };
            *path = Path::new(file_name).with_file_name("").join(&*path);
            match read(path) {
                Ok((mapping, found)) => {
                    warnings.extend(found);
                    settings.mapping = Arc::new(mapping);
                }
                Err(message) => findings.conflict(&[&format!("inputs[{index}].prometheus.mapping_file")], message),
            }
        }
        warnings
    }
}
