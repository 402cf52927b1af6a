//! The kinds of values that a key can have.

pub mod adapters;
pub mod collections;
pub mod limit;
mod number;
pub mod scalars;
