//! Formats log messages as text or JSON lines, with a priority prefix when writing to the systemd journal.

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use eventstream_core::memory::off_data_path;
use serde_json::json;
use tracing::{Event, Level};
use tracing_subscriber::fmt::format::{Format, Full, Json, Writer};
use tracing_subscriber::fmt::time::{FormatTime as _, SystemTime};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields, format};
use tracing_subscriber::registry::LookupSpan;

use super::repeats::Repeats;

/// The log line formatter. Clones share the same state.
#[derive(Clone)]
pub struct Lines(Arc<FormatterState>);

struct FormatterState {
    text: Format<Full>,
    json: Format<Json>,
    is_json: AtomicBool,
    /// Whether lines start with a priority prefix; see sd-daemon(3).
    has_priorities: bool,
    repeats: Mutex<Repeats>,
}

impl Lines {
    pub fn new(has_colours: bool, has_priorities: bool) -> Self {
        Self(Arc::new(FormatterState {
            text: format().with_ansi(has_colours),
            json: format().json().flatten_event(true).with_current_span(false).with_span_list(false),
            is_json: AtomicBool::new(false),
            has_priorities,
            repeats: Mutex::default(),
        }))
    }

    pub fn set_json(&self, is_json: bool) {
        self.0.is_json.store(is_json, Ordering::Relaxed);
    }

    /// Formats a message that bypasses `tracing`, such as a panic or a notice about dropped lines. In text format, only
    /// the priority prefix is added.
    pub fn plain(&self, level: Level, text: &str) -> String {
        if !self.0.is_json.load(Ordering::Relaxed) {
            let marked = |line: &str| format!("{}{line}\n", self.priority(level));
            return text.lines().map(marked).collect();
        }
        let mut time = String::new();
        let _ = SystemTime.format_time(&mut Writer::new(&mut time));
        let object =
            json!({"timestamp": time, "level": level.as_str(), "message": text.trim_end(), "target": "eventstream"});
        format!("{}{object}\n", self.priority(level))
    }

    /// Returns the suppressed duplicate lines that are now due, or all of them if `is_shutdown` is true.
    pub fn held_back(&self, is_shutdown: bool) -> String {
        let mut repeats = self.0.repeats.lock().unwrap_or_else(PoisonError::into_inner);
        let lines = if is_shutdown { repeats.rest() } else { repeats.due(Instant::now()) };
        lines.into_iter().map(|(line, others)| with_others(line, others)).collect()
    }

    fn priority(&self, level: Level) -> &'static str {
        match level {
            _ if !self.0.has_priorities => "",
            Level::ERROR => "<3>",
            Level::WARN => "<4>",
            Level::INFO => "<6>",
            _ => "<7>",
        }
    }
}

/// Appends the number of suppressed duplicates as a `held_back` field.
fn with_others(mut line: String, others: u64) -> String {
    if others == 0 {
        return line;
    }
    line.truncate(line.trim_end().len());
    // After the optional priority prefix, a JSON line starts with `{` and a text line starts with its timestamp.
    if line.trim_start_matches(['<', '>', '3', '4', '6', '7']).starts_with('{') {
        line.pop();
        return format!("{line},\"held_back\":{others}}}\n");
    }
    format!("{line} held_back={others}\n")
}

impl<S, N> FormatEvent<S, N> for Lines
where
    S: tracing::Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(&self, context: &FmtContext<'_, S, N>, mut to: Writer<'_>, event: &Event<'_>) -> fmt::Result {
        off_data_path(|| {
            let metadata = event.metadata();
            // Include the call site in the key, because unrelated messages may have the same text.
            let mut text = format!("{:?}", metadata.callsite());
            context.format_fields(Writer::new(&mut text), event)?;
            let mut line = self.priority(*metadata.level()).to_owned();
            let writer = Writer::new(&mut line);
            if self.0.is_json.load(Ordering::Relaxed) {
                self.0.json.format_event(context, writer, event)?;
            } else {
                self.0.text.format_event(context, writer, event)?;
            }
            let mut repeats = self.0.repeats.lock().unwrap_or_else(PoisonError::into_inner);
            if repeats.admits(&text, &line, Instant::now()) { to.write_str(&line) } else { Ok(()) }
        })
    }
}
