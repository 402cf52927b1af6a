//! Bridges in the engine's file: checking, trying, installing and running them.

mod offline;
mod running;
