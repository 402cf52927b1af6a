//! Logging configuration: the level per module, and the output format.

pub use eventstream_settings::log::LogFormat;
use eventstream_settings::log::parse_levels;
use eventstream_settings::{nullable, settings};

use super::kinds::STRING;

/// Modules that emit log messages.
const MODULES: &[&str] = &["bridge", "serve", "shape", "snmp", "status", "target"];

settings! {
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Log: Default {
        /// The default level, followed by optional `MODULE=LEVEL` overrides, such as `info, target=debug`.
        level: Option<String> => nullable(STRING), defaults_to("`info`");
        /// Human-readable text, or one JSON object per line.
        pub format: LogFormat = LogFormat::Text => LogFormat::WORDS;
    }
}

impl Log {
    /// Returns the levels as `tracing` filter directives. The NATS library is limited to warnings.
    pub fn directives(&self) -> Result<String, String> {
        let levels = parse_levels(self.level.as_deref().unwrap_or("info"), MODULES);
        let (level, modules) = levels.map_err(|error| format!("log.level: {error}"))?;
        let modules = modules.iter().map(|it| format!(",eventstream_gateway::{}={}", it.module, it.level));
        Ok(format!("async_nats=warn,async_snmp=off,{level}{}", String::from_iter(modules)))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::path::Path;

    use super::*;

    fn directives(level: &str) -> Result<String, String> {
        Log { level: Some(level.to_owned()), ..Log::default() }.directives()
    }

    #[test]
    fn levels_apply_globally_or_per_module() {
        assert_eq!(
            directives("warn, target = debug").unwrap(),
            "async_nats=warn,async_snmp=off,warn,eventstream_gateway::target=debug"
        );
        for (wrong, named) in
            [("loud", "`loud` is not one of"), ("info, x=debug", "unknown module `x`"), ("info, warn", "MODULE=warn")]
        {
            assert!(directives(wrong).unwrap_err().contains(named), "{wrong}");
        }
    }

    #[test]
    fn every_module_that_logs_can_have_a_level() {
        let sources = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
        let mut entries: Vec<_> = std::fs::read_dir(&sources).unwrap().map(|entry| entry.unwrap().path()).collect();
        let mut found = BTreeSet::new();
        while let Some(path) = entries.pop() {
            if path.is_dir() {
                entries.extend(std::fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path()));
            } else if let Some(text) = std::fs::read_to_string(&path).ok().filter(|text| text.contains("tracing::")) {
                let module = path.strip_prefix(&sources).unwrap().iter().next().unwrap().to_str().unwrap();
                // The files in `targets` log under their released name.
                let is_pinned = text.matches("target: LOG_TARGET").count() == text.matches("tracing::").count();
                let module = if module == "targets" && is_pinned { "target" } else { module };
                found.insert(module.trim_end_matches(".rs").to_owned());
            }
        }
        // These modules only mention the crate, or log before the levels are set.
        ["config", "main"].into_iter().for_each(|name| _ = found.remove(name));
        assert_eq!(found.iter().map(String::as_str).collect::<Vec<_>>(), MODULES);
    }
}
