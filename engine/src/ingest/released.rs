//! Re-exports that keep the old public paths of moved items working.

/// The TCP server.
pub mod tcp {
    pub use crate::ingest::framing::stream::LINE_BYTES_MAX;
    pub use crate::server::*;
}
