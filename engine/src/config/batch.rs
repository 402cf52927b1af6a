//! Window settings for the batch class.

use std::time::Duration;

use serde::Serialize;

use super::limit::{Limit, power_of_two, range};
use super::millis;
use super::reader::Section;

/// Assumed average window memory per event, in bytes. Determines how many events a worker's windows can hold.
const EVENT_BYTES: u64 = 128;

/// Limits for a window. The window closes when it reaches any of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize)]
pub struct Window {
    /// Maximum number of events. A value of 1 disables windows, so events are handled individually.
    pub max_events: u32,
    /// Maximum total size of the events' frames, in bytes.
    pub max_bytes: u32,
    /// Maximum time that a window stays open after its first event.
    #[serde(rename = "max_ms", serialize_with = "millis")]
    pub max_time: Duration,
}

impl Default for Window {
    fn default() -> Self {
        Self { max_events: 1, max_bytes: 1 << 20, max_time: Duration::from_millis(100) }
    }
}

impl Window {
    /// Reads the limits, taking missing values from `default`.
    pub(super) fn read(s: &mut Section<'_, '_>, default: Self) -> Self {
        Self {
            max_events: s.integer("max_events", range(1, 65_536, "events"), default.max_events),
            max_bytes: s.integer("max_bytes", range(1024, 1 << 30, "bytes"), default.max_bytes),
            max_time: s.millis("max_ms", range(1, 3_600_000, "ms"), default.max_time),
        }
    }

    /// Returns whether windows are enabled.
    pub const fn is_on(&self) -> bool {
        self.max_events > 1
    }
}

/// Window settings of the batch class. A window is a group of events that the handler receives in one call.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct Batch {
    /// Default limits, for topics that do not set their own.
    #[serde(flatten)]
    pub window: Window,
    /// Memory and number of windows available to each batch worker.
    #[serde(flatten)]
    pub memory: WindowMemory,
}

/// Window memory of each batch worker.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct WindowMemory {
    /// Size of the window memory in bytes. When it is full, the worker closes the window with the earliest deadline.
    #[serde(rename = "memory_bytes")]
    pub bytes: u64,
    /// Maximum number of windows that can be open or awaiting a retry at once.
    pub windows: u32,
}

impl Default for WindowMemory {
    fn default() -> Self {
        Self { bytes: 8 << 20, windows: 1024 }
    }
}

impl WindowMemory {
    /// Returns the number of events that the memory can hold.
    pub const fn events(&self) -> u64 {
        self.bytes / EVENT_BYTES
    }
}

impl Batch {
    pub(super) fn read(s: &mut Section<'_, '_>) -> Self {
        const MEMORY: Limit = range(256 << 10, 4 << 30, "bytes");
        let d = Self::default();
        let window = Window::read(s, d.window);
        let memory = WindowMemory {
            bytes: s.integer("memory_bytes", MEMORY, d.memory.bytes),
            windows: s.integer("windows", power_of_two(16, 65_536, "windows"), d.memory.windows),
        };
        let batch = Self { window, memory };
        batch.check(s, &window);
        batch
    }

    /// Reads a topic's window settings.
    pub(super) fn read_topic(&self, s: &mut Section<'_, '_>) -> Window {
        let window = Window::read(s, self.window);
        self.check(s, &window);
        window
    }

    /// Rejects window size limits above half of the window memory, because such windows would always close early.
    fn check(&self, s: &Section<'_, '_>, window: &Window) {
        let Self { memory, .. } = self;
        if window.is_on() && u64::from(window.max_bytes) > memory.bytes / 2 {
            s.error(
                "max_bytes",
                format!("{} bytes is more than half of batch.memory_bytes ({} bytes)", window.max_bytes, memory.bytes),
            );
        }
        if window.is_on() && u64::from(window.max_events) > memory.events() / 2 {
            s.error(
                "max_events",
                format!(
                    "{} events would use more than half of the window memory ({} bytes, enough for {} events of \
                     {EVENT_BYTES} bytes each)",
                    window.max_events,
                    memory.bytes,
                    memory.events()
                ),
            );
        }
    }
}
