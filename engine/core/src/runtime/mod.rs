//! What runs the stages: agents with a duty cycle, runners with a pinned thread, and the clock they share.

mod affinity;
pub mod agent;
pub mod descriptors;
mod drain;
mod idle;
pub mod invoker;
#[cfg(all(test, loom_model))]
mod models;
mod polling;
mod runner;
mod state;
pub mod threads;
pub mod waker;

pub use crate::clock;
pub use affinity::confine;
pub use drain::DrainStatus;
pub use idle::IdleStrategy;
pub use runner::{RunnerHandle, RunnerLoad, RunnerSpec, Shutdown};
pub use state::{State, StateCell};
