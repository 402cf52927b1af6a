//! Event priorities and classes.

use crate::PRIORITY_MASK;

/// The priority of an event. Lower priorities are shed first. The priority also selects the class if the topic is not
/// configured.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize), serde(rename_all = "lowercase"))]
#[repr(u8)]
pub enum Priority {
    /// Uses the batch class by default. Shed in the `dropping` and `emergency` states.
    Batch = 0,
    /// Uses the transactional class by default. Shed in the `dropping` and `emergency` states.
    Low = 1,
    /// Uses the transactional class by default. Shed in the `emergency` state.
    Medium = 2,
    /// Transactional by default, or realtime without a data directory. Shed in the `emergency` state.
    High = 3,
    /// Transactional by default, or realtime without a data directory. Not shed in any overload state.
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

    /// Returns the class that this priority selects for an unlisted topic on an engine with a data directory.
    #[inline]
    pub const fn stored_class(self) -> Class {
        if matches!(self, Self::Batch) { Class::Batch } else { Class::Transactional }
    }

    /// Returns the same for an engine without a data directory.
    #[inline]
    pub const fn class(self) -> Class {
        match self {
            Self::Critical | Self::High => Class::Realtime,
            Self::Medium | Self::Low => Class::Transactional,
            Self::Batch => Class::Batch,
        }
    }
}

/// The class of an event, which determines how the engine processes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize), serde(rename_all = "lowercase"))]
#[repr(u8)]
pub enum Class {
    /// Events are never logged or retried.
    Realtime = 0,
    /// Events are logged, and are retried if the handler requests it.
    Transactional = 1,
    /// Events are logged, and can be handled in windows.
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
