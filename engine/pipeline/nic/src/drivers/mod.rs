//! Knowledge about individual NIC drivers: their conditions for each XDP mode, and where they count dropped packets.
//!
//! - **Thread**: control, and `eventstream doctor`. **In**: read-only netlink, ethtool and sysfs queries.
//! - **Invariant**: the rules come from the drivers' source and can be out of date. They explain a refusal, but never
//!   keep the engine from trying a mode.

mod drops;
mod facts;
mod obstacles;
#[cfg(test)]
mod tests;

pub use drops::InterfaceDrops;
pub use obstacles::{Obstacle, Remedy};
