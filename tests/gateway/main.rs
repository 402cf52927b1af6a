//! The gateway between a real engine and its clients and targets.

mod bridges;
mod clients;
