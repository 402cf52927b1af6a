//! Network services that the engine, the gateway and the client share.
#![forbid(unsafe_code)]

#[cfg(feature = "dns")]
pub mod dns;
pub mod tls;
