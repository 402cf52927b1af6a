//! Applies a driver's [profile](crate::profile) to a device: its conditions for each XDP mode, and its drop counters.
//!
//! ```text
//! facts       the description of one device
//! obstacles   the reasons why a mode does not work on it
//! native      the rules for native XDP
//! zero_copy   the rules for zero-copy mode
//! drops       reads the drop counters
//! ```
//!
//! - **Thread**: control, and `eventstream doctor`. **In**: read-only netlink, ethtool and sysfs queries.
//! - **Invariant**: the rules come from the drivers' source and can be out of date. They explain a refusal, and keep the
//!   engine from trying a mode only if the driver might accept it and then lose packets.

mod drops;
mod facts;
mod native;
mod obstacles;
#[cfg(test)]
mod tests;
mod zero_copy;

pub use drops::InterfaceDrops;
pub use facts::{Facts, Peer};
pub use obstacles::{Obstacle, Remedy};
