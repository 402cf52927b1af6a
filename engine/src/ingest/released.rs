//! Released paths of items that have moved.

/// The TCP server.
pub mod tcp {
    pub use crate::ingest::framing::stream::LINE_BYTES_MAX;
    pub use crate::server::*;
}
