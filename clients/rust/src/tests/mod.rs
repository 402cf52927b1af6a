//! Both halves of the protocol against the bytes of its description, and their threads against an engine that does what a
//! test says.

mod failover;
mod fake;
mod logs;
mod ordinals;
mod publishing;
mod reconnect;
mod signal;
mod subscriber;
mod subscribing;
mod udp;
mod wire;
