//! Logging settings: the level of each module, and the output format.

use eventstream_settings::log::{LogFormat, LogLevel, ModuleLevel, parse_levels};
use eventstream_settings::{Computed, Item, Kind, Shape, Written, settings};

/// The top-level module names that can appear in log targets.
///
/// Log targets are part of the stable interface. They do not follow the crates, so each file defines `LOG_TARGET`.
const MODULES: &[&str] = &[
    "access",
    "cluster",
    "engine",
    "health",
    "ingest",
    "nic",
    "run",
    "runtime",
    "storage",
    "subscribe",
    "tls",
    "topology",
    "trace",
];

settings! {
    /// Level and format of the log messages on standard error.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Log: Default, Serialize {
        /// Minimum level to log, optionally followed by overrides for modules. For example: `info, ingest=debug`.
        pub level using(modules): LogLevel = LogLevel::Info => Levels(modules);
        /// Per-module overrides of `level`.
        pub modules: Vec<ModuleLevel> => Computed;
        /// Log format: human-readable text, or one JSON object per line.
        pub format: LogFormat = LogFormat::Text => LogFormat::WORDS;
    }
    then Self::read_modules;
}

impl Log {
    fn read_modules(&mut self, item: &Item<'_>) {
        if let Some(Ok(log)) = item.key("level").text().map(|text| self.with_levels(text)) {
            self.modules = log.modules;
        }
    }

    /// Returns a copy with the levels in `text`, which uses the syntax of `log.level`, such as `info, ingest=debug`.
    /// The error message is intended for the operator.
    pub fn with_levels(&self, text: &str) -> Result<Self, String> {
        parse_levels(text, MODULES).map(|(level, modules)| Self { level, modules, format: self.format })
    }

    /// Formats the levels in the syntax of `log.level`.
    pub fn levels(&self) -> String {
        let modules = self.modules.iter().map(|ModuleLevel { module, level }| format!(", {module}={level}"));
        std::iter::once(self.level.to_string()).chain(modules).collect()
    }
}

/// The kind of `log.level`, with the overrides to print after the default level.
struct Levels<'a>(&'a [ModuleLevel]);

impl Kind<LogLevel> for Levels<'_> {
    fn read(&self, item: &Item<'_>, _: Option<&LogLevel>) -> Option<LogLevel> {
        let Some(text) = item.text() else { return LogLevel::WORDS.read(item, None) };
        item.accept(Log::default().with_levels(text)).map(|log| log.level)
    }

    fn write(&self, level: &LogLevel) -> Written {
        Written::plain(&Log { level: *level, modules: self.0.to_vec(), ..Log::default() }.levels())
    }

    fn shape(&self, _: Option<&LogLevel>) -> Shape {
        Shape::text(&format!("{}, then any MODULE=LEVEL; modules: {}", LogLevel::WORDS, MODULES.join(", ")))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::path::{Path, PathBuf};

    use super::*;

    /// Returns the log targets of the files under `directory`, without the leading `eventstream::`.
    ///
    /// Each file that logs must set `LOG_TARGET`, or import its parent's.
    fn log_targets(directory: &Path) -> BTreeSet<String> {
        let mut targets = BTreeSet::new();
        for path in std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()) {
            if path.is_dir() {
                targets.extend(log_targets(&path));
                continue;
            }
            let text = std::fs::read_to_string(&path).unwrap_or_default();
            let levels = ["error", "warn", "info", "debug", "trace"];
            let calls: usize = levels.iter().map(|level| text.matches(&format!("tracing::{level}!(")).count()).sum();
            let imports_target = |line: &str| line.starts_with("use super::") && line.contains("LOG_TARGET");
            if calls == 0 || text.lines().any(imports_target) {
                continue;
            }
            let pinned = text.lines().find_map(|line| line.strip_prefix("const LOG_TARGET: &str = \""));
            assert_eq!(text.matches("target: LOG_TARGET").count(), calls, "{}", path.display());
            let target = pinned.unwrap().trim_end_matches("\";");
            targets.insert(target.strip_prefix("eventstream::").unwrap_or(target).to_owned());
        }
        targets
    }

    /// Operators filter messages by target, so moving a file must not change its target.
    #[test]
    fn log_targets_are_stable_and_each_can_have_a_level() {
        let children = |path: PathBuf| std::fs::read_dir(path).into_iter().flatten().map(|entry| entry.unwrap().path());
        let crates = children(Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")).flat_map(children);
        // These two log under the cluster crate's name.
        let sources = crates
            .filter(|path| !path.ends_with("cluster") && !path.ends_with("replica"))
            .map(|path| path.join("src"))
            .filter(|path| path.is_dir());
        let targets: BTreeSet<String> = sources.flat_map(|path| log_targets(&path)).collect();
        let released: BTreeSet<String> = include_str!("tests/log_targets.txt").lines().map(Into::into).collect();
        assert_eq!(targets, released, "a moved file must set LOG_TARGET; add new targets to log_targets.txt");
        let modules: BTreeSet<&str> = targets.iter().filter_map(|target| target.split("::").next()).collect();
        assert_eq!(Vec::from_iter(modules), MODULES);
    }

    #[test]
    fn levels_read_back() {
        for text in ["info", "warn, ingest=debug", "error, nic=info, ingest::tcp=trace"] {
            assert_eq!(Log::default().with_levels(text).unwrap().levels(), text);
        }
        assert_eq!(Log::default().with_levels("nic = debug").unwrap().levels(), "info, nic=debug");
    }
}
