//! The control plane: plans the threads, wires the stages together, and watches them while they run.
//!
//! Nothing here runs per event. Generic code gets the compiler settings of the crate that instantiates it, so the
//! pipeline's crates build the agents and their callbacks, and hand them over as trait objects.
#![forbid(unsafe_code)]

#[warn(missing_docs)]
pub mod engine;
pub mod health;
pub mod topology;
