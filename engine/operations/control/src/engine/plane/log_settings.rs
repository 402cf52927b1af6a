//! Applies changes to the `log` configuration section. The host application does this through a callback, because it
//! owns the log output.

use eventstream_config::Log;

use super::Control;

const LOG_TARGET: &str = "eventstream::engine::shared::log";

/// A callback that applies the log levels and format.
pub(super) type ApplyLogSettings = Box<dyn Fn(&Log) + Send + Sync>;

impl Control {
    /// Registers a callback that runs whenever a reload or an HTTP request changes the `log` section. Calls after the
    /// first are ignored.
    pub fn on_log_change(&self, apply: impl Fn(&Log) + Send + Sync + 'static) {
        let _ = self.0.apply_log.set(Box::new(apply));
    }

    /// Overrides the log levels until the next reload, and returns the new levels. `text` has the syntax of
    /// `log.level`.
    pub fn set_log_levels(&self, text: &str) -> Result<String, String> {
        let unmanaged = "cannot change log levels: the application that embeds the engine manages its own logging";
        let apply = self.0.apply_log.get().ok_or(unmanaged)?;
        let mut guarded = self.lock_unless_draining().ok_or("the engine is draining")?;
        let log = guarded.config.log.with_levels(text)?;
        let levels = log.levels();
        tracing::info!(target: LOG_TARGET, %levels, "log levels changed until the next reload");
        apply(&log);
        guarded.config.log = log;
        Ok(levels)
    }
}
