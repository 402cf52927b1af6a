//! Finds the messages in the bytes that an input receives.

pub(crate) mod datagram;
pub(crate) mod stream;
