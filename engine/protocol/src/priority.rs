//! Priorities and classes of events.

use crate::PRIORITY_MASK;

/// Priority of an event. Low priorities are shed first. It also selects the class of a topic that is not configured.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum Priority {
    /// Batch class by default. Shed in the states `dropping` and `emergency`.
    Batch = 0,
    /// Transactional class by default. Shed in the states `dropping` and `emergency`.
    Low = 1,
    /// Transactional class by default. Shed in the state `emergency`.
    Medium = 2,
    /// Realtime class by default. Shed in the state `emergency`.
    High = 3,
    /// Realtime class by default. Not shed in any state.
    Critical = 4,
}

impl Priority {
    /// All priorities, lowest first.
    pub const ALL: [Self; 5] = [Self::Batch, Self::Low, Self::Medium, Self::High, Self::Critical];

    /// Reads the priority from a frame's flags byte. The values 5 to 7 mean critical.
    #[inline]
    pub const fn from_wire(head: u8) -> Self {
        match head & PRIORITY_MASK {
            0 => Self::Batch,
            1 => Self::Low,
            2 => Self::Medium,
            3 => Self::High,
            _ => Self::Critical,
        }
    }

    /// Returns the name used in the configuration.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Batch => "batch",
            Self::Low => "low",
            Self::Medium => "medium",
            Self::High => "high",
            Self::Critical => "critical",
        }
    }

    /// Returns the class that this priority selects for a topic that is not configured.
    #[inline]
    pub const fn class(self) -> Class {
        match self {
            Self::Critical | Self::High => Class::Realtime,
            Self::Medium | Self::Low => Class::Transactional,
            Self::Batch => Class::Batch,
        }
    }
}

/// Class of an event, which determines how the engine processes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum Class {
    /// Never logged and never retried.
    Realtime = 0,
    /// Logged, and retried if the handler asks for it.
    Transactional = 1,
    /// Logged, and optionally handled in windows.
    Batch = 2,
}

impl Class {
    /// All classes, in the order of their codes.
    pub const ALL: [Self; 3] = [Self::Realtime, Self::Transactional, Self::Batch];

    /// Returns the name used in the configuration and in reports.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Realtime => "realtime",
            Self::Transactional => "transactional",
            Self::Batch => "batch",
        }
    }
}

impl std::fmt::Display for Class {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.as_str())
    }
}

impl std::fmt::Display for Priority {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.as_str())
    }
}

#[cfg(feature = "serde")]
impl serde::Serialize for Class {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.as_str())
    }
}

#[cfg(feature = "serde")]
impl serde::Serialize for Priority {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.as_str())
    }
}
