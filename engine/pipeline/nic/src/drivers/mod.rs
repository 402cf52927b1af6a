//! Knowledge about individual NIC drivers: their conditions for each XDP mode, and where they count dropped packets.
//!
//! - **Thread**: control, and `eventstream doctor`. **In**: read-only netlink, ethtool and sysfs queries.
//! - **Invariant**: the rules come from the drivers' source and can be out of date. They explain a refusal, and keep the
//!   engine from trying a mode only if the driver might accept it and then lose packets.

mod drops;
mod facts;
mod obstacles;
mod resets;
#[cfg(test)]
mod tests;

pub use drops::InterfaceDrops;
pub use obstacles::{Obstacle, Remedy};

/// Returns whether `EVENTSTREAM_FAULT=trust:driver` has turned off the rules that avoid the drivers' faults, so that a
/// test can check that the engine notices such a fault in a driver that it does not know.
fn is_trusted() -> bool {
    cfg!(feature = "fault-injection") && std::env::var("EVENTSTREAM_FAULT").is_ok_and(|fault| fault == "trust:driver")
}
