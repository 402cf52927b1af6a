//! The section `log` of the configuration. It belongs to the program around the engine, which alone knows where messages go.

use std::sync::OnceLock;

use super::Control;
use crate::config::Log;

const LOG_TARGET: &str = "eventstream::engine::shared::log";

/// Puts levels and format into force.
type Apply = Box<dyn Fn(&Log) + Send + Sync>;

#[derive(Default)]
pub(super) struct LogSettings(OnceLock<Apply>);

impl LogSettings {
    pub fn apply(&self, log: &Log) {
        if let Some(apply) = self.0.get() {
            apply(log);
        }
    }
}

impl Control {
    /// Has `apply` called whenever a reload, or a user over HTTP, changes the section `log`. Only the first call counts.
    pub fn on_log_change(&self, apply: impl Fn(&Log) + Send + Sync + 'static) {
        let _ = self.0.log.0.set(Box::new(apply));
    }

    /// Changes the levels until the next reload, and returns them. They are written as in `log.level`.
    pub(crate) fn set_log_levels(&self, text: &str) -> Result<String, String> {
        if self.0.log.0.get().is_none() {
            return Err("the program around the engine has levels of its own".to_owned());
        }
        let mut guarded = self.lock_unless_draining().ok_or("the engine is draining")?;
        let log = guarded.config.log.with_levels(text)?;
        let levels = log.levels();
        tracing::info!(target: LOG_TARGET, %levels, "the log has these levels until the next reload");
        self.0.log.apply(&log);
        guarded.config.log = log;
        Ok(levels)
    }
}
