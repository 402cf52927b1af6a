//! The runtime for pipeline stages: agents, the pinned runner threads that step them, and their shared clock.

mod affinity;
pub mod agent;
pub mod descriptors;
mod drain;
mod epoll_set;
mod idle;
pub mod invoker;
#[cfg(all(test, loom_model))]
mod models;
mod polling;
mod readiness;
pub mod rest;
mod runner;
mod socket_watch;
mod spin;
mod state;
pub mod threads;
pub mod waker;

pub use affinity::{Confinement, confine, raise_priority};
pub use drain::DrainStatus;
pub use idle::IdleStrategy;
pub use readiness::Readiness;
pub use runner::{RunnerHandle, RunnerLoad, RunnerSpec, Shutdown};
pub use state::{State, StateCell};

pub use crate::clock;
pub use crate::lock::lock;
