//! Re-exports that keep the old public paths of moved items working.

pub use crate::cli::{ClusterOptions, SubscriptionsCommand, UserCommand};

/// Commands that operate on a data directory.
pub mod offline {
    pub use crate::cli::{DlqCommand, LogCommand, Verdict};
}
