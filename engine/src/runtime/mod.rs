//! What runs the stages: agents with a duty cycle, runners with a pinned thread, and the clock they share.

pub mod agent;
pub mod clock;
pub mod descriptors;
mod idle;
pub mod invoker;
mod polling;
mod runner;
pub mod threads;
pub mod waker;

pub use idle::IdleStrategy;
pub use runner::{RunnerHandle, RunnerLoad, RunnerSpec, Shutdown};
