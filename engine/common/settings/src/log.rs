//! The values of the section `log`, and the place to which messages go.

use std::os::unix::fs::MetadataExt as _;

use eventstream_text::yaml::shown;

use crate::words;

words! {
    /// The minimum severity of messages to log.
    LogLevel {
        /// Logs only errors.
        Error = "error",
        /// Logs warnings and errors.
        Warn = "warn",
        /// Logs informational messages, warnings and errors.
        Info = "info",
        /// Logs everything except trace messages.
        Debug = "debug",
        /// Logs all messages.
        Trace = "trace",
    }
}

words! {
    /// The format of log messages.
    LogFormat {
        /// Human-readable lines.
        Text = "text",
        /// One JSON object per line.
        Json = "json",
    }
}

/// The log level for a module such as `ingest`, or a submodule such as `ingest::tcp`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ModuleLevel {
    /// Log target without the binary's prefix.
    pub module: Box<str>,
    /// Minimum severity that is logged for this module.
    pub level: LogLevel,
}

/// Parses the syntax of `log.level`, such as `info, ingest=debug`. Only the first segment of a module must be one of
/// `modules`, because any source file can be named as a submodule.
pub fn parse_levels(text: &str, modules: &[&str]) -> Result<(LogLevel, Vec<ModuleLevel>), String> {
    let is_name = |part: &str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_');
    let is_module =
        |name: &str| name.split("::").take(1).all(|it| modules.contains(&it)) && name.split("::").all(is_name);
    let mut levels = (LogLevel::Info, Vec::new());
    for (index, part) in text.split(',').map(str::trim).enumerate() {
        let (module, word) =
            part.split_once('=').map_or((None, part), |(module, word)| (Some(module.trim()), word.trim()));
        let level = LogLevel::WORDS.parse(word);
        let level = level.ok_or_else(|| format!("value `{}` is not one of {}", shown(word), LogLevel::WORDS))?;
        match module {
            Some(module) if is_module(module) => levels.1.push(ModuleLevel { module: module.into(), level }),
            Some(module) => {
                return Err(format!("unknown module `{}`; valid modules: {}", shown(module), modules.join(", ")));
            }
            None if index > 0 => return Err(format!("`{0}` has no module; write MODULE={0}", shown(part))),
            None => levels.0 = level,
        }
    }
    Ok(levels)
}

/// Returns whether standard error is the journal, whose device and inode systemd passes in `JOURNAL_STREAM`.
pub fn is_journal() -> bool {
    let own = std::fs::metadata("/proc/self/fd/2").map(|own| format!("{}:{}", own.dev(), own.ino()));
    own.is_ok_and(|own| std::env::var("JOURNAL_STREAM") == Ok(own))
}
