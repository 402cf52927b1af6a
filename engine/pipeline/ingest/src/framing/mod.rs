//! Splits the data that an input receives into messages.

pub(crate) mod datagram;
pub mod stream;
