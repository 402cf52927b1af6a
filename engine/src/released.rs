//! Keeps the old public paths of items that have moved.

/// The engine's states, and the controller that switches between them.
pub mod control {
    pub use crate::engine::control::controller::{Controller, Inputs, Transition};
    pub use crate::runtime::{State, StateCell};
}
