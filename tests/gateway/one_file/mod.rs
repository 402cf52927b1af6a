//! Bridges in the engine's file: checking, trying, installing and running them.

mod edits;
mod offline;
mod running;
