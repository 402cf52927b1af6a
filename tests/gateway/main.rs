//! Integration tests for the gateway, with a real engine, clients and targets.

mod bridges;
mod clients;
mod one_file;
mod recipes;
