//! Bridges in the engine's file: checking, trying, installing and running them.

mod edits;
mod mistakes;
mod offline;
mod relays;
mod running;
mod streams;
