//! Tests for the protocol state machines, and for the threaded clients against a mock engine.

mod failover;
mod fake;
mod logs;
mod ordinals;
mod publishing;
mod reconnect;
mod redelivery;
mod signal;
mod subscriber;
mod subscribing;
mod udp;
mod wire;
