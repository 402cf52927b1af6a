//! Released paths of items that have moved.

pub use crate::cli::{ClusterOptions, SubscriptionsCommand, UserCommand};

/// Commands on a data directory.
pub mod offline {
    pub use crate::cli::{DlqCommand, LogCommand, Verdict};
}
