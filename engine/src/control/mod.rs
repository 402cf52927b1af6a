//! The engine's states, and the controller that switches between them.

mod controller;

pub use crate::runtime::{State, StateCell};
pub use controller::{Controller, Inputs, Transition};
