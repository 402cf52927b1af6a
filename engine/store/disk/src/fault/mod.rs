//! The fault model: [`Faults`] make operations fail, and a power cut loses some of what is [`Unsynced`]. [`FaultyDisk`]
//! applies both to real files, and the cluster's simulator applies them to files in memory.

mod faults;
mod faulty;
mod journal;
mod power_cut;
mod unsynced;

pub use self::faults::Faults;
pub use self::faulty::FaultyDisk;
pub use self::power_cut::power_cut;
pub use self::unsynced::{Undo, Unsynced, Write};
