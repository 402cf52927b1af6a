//! Keeps the public paths under which the internal modules were released.

pub use eventstream_control::topology;
pub use eventstream_core::{acks, dedup, fault, memory, overload, queue, runtime};
pub use eventstream_dispatch as dispatch;
pub use eventstream_handover as handover;
pub use eventstream_nic as nic;
pub use eventstream_search as search;
pub use eventstream_text as text;

pub mod admin {
    pub use eventstream_admin::*;
    #[cfg(feature = "cli")]
    pub use eventstream_cli::{ClusterOptions, SubscriptionsCommand, UserCommand};

    #[cfg(feature = "cli")]
    pub mod offline {
        pub use eventstream_data_cli::{DlqCommand, LogCommand, Verdict};
    }
}

#[cfg(feature = "cli")]
pub mod cli {
    pub use eventstream_cli::{ClusterOptions, SubscriptionsCommand, UserCommand, columns};
    pub use eventstream_data_cli::{DlqCommand, LogCommand, Verdict, accept_loss, back_up, decompress, search_catalog};
}

pub mod control {
    pub use eventstream_control::{Controller, Inputs, Transition};
    pub use eventstream_core::runtime::{State, StateCell};
}

pub mod ingest {
    pub use eventstream_ingest::*;

    pub mod tcp {
        pub use eventstream_ingest::framing::stream::LINE_BYTES_MAX;
        pub use eventstream_server::*;
    }
}

pub mod storage {
    pub use eventstream_config::storage_options::{letter_options, log_options};
    pub use eventstream_storage::*;
}
