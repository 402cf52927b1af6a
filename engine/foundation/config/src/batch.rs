//! Window settings for the batch class.

use std::time::Duration;

use eventstream_settings::{Item, power_of_two, range, section, settings};

/// Assumed average window memory per event, in bytes. Determines how many events a worker's windows can hold.
const EVENT_BYTES: u64 = 128;

settings! {
    /// Limits for a window. The window closes when it reaches any of them.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
    pub struct Window: Default, Serialize {
        /// Maximum number of events in a window. 1 turns windows off: the handler receives events one at a time,
        /// without a copy, which is fastest unless the handler benefits from batching.
        pub max_events: u32 = 1 => range(1, 65_536, "events");
        /// Maximum total size of the frames in a window. If windows are on, this must be at most half of memory_bytes.
        pub max_bytes: u32 = 1 << 20 => range(1024, 1 << 30, "bytes");
        /// Maximum time that a window stays open after its first event. This bounds the delay that windows add.
        pub max_time as "max_ms": Duration = Duration::from_millis(100) => range(1, 3_600_000, "ms");
    }
}

impl Window {
    /// Returns whether windows are enabled.
    pub const fn is_on(&self) -> bool {
        self.max_events > 1
    }
}

settings! {
    /// Window settings of the batch class. A window is a group of events that the handler receives in one call.
    #[derive(Clone, Debug, PartialEq)]
    pub struct Batch: Default, Serialize {
        /// Default limits, for topics that do not set their own.
        pub window: Window => section(), flat;
        /// Memory and number of windows available to each batch worker.
        pub memory: WindowMemory => section(), flat;
    }
    then |batch: &Self, item| batch.check(item, &batch.window);
}

settings! {
    /// Window memory of each batch worker.
    #[derive(Clone, Debug, PartialEq)]
    pub struct WindowMemory: Default, Serialize {
        /// Window memory per batch worker. It holds at most one event per 128 bytes. When it is full, the engine closes
        /// the window that is due next.
        pub bytes as "memory_bytes": u64 = 8 << 20 => range(256 << 10, 4 << 30, "bytes");
        /// Maximum number of windows per batch worker that are open or waiting for a retry. At the limit, the engine
        /// closes the window that is due next.
        pub windows: u32 = 1024 => power_of_two(16, 65_536, "windows");
    }
}

impl WindowMemory {
    /// Returns the number of events that the memory can hold.
    pub const fn events(&self) -> u64 {
        self.bytes / EVENT_BYTES
    }
}

impl Batch {
    /// Rejects window size limits above half of the window memory, because such windows would always close early.
    pub(super) fn check(&self, item: &Item<'_>, window: &Window) {
        let Self { memory, .. } = self;
        if window.is_on() && u64::from(window.max_bytes) > memory.bytes / 2 {
            item.key("max_bytes").error(format!(
                "{} bytes is more than half of batch.memory_bytes ({} bytes)",
                window.max_bytes, memory.bytes
            ));
        }
        if window.is_on() && u64::from(window.max_events) > memory.events() / 2 {
            item.key("max_events").error(format!(
                "{} events would use more than half of the window memory ({} bytes, enough for {} events of \
                     {EVENT_BYTES} bytes each)",
                window.max_events,
                memory.bytes,
                memory.events()
            ));
        }
    }
}
