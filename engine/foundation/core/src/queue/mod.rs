//! Bounded lock-free queues: MPSC from the producers to a dispatcher, and SPSC from a dispatcher to each worker.
//!
//! Both queues store values in place. A consumer can inspect values ([`peek`](spsc::Consumer::peek),
//! [`Taken`](spsc::Taken)) before moving them out, and publishes its progress once per batch. Pushing to a full queue
//! fails instead of blocking.

mod cells;
mod feedback;
#[cfg(all(test, loom_model))]
mod models;
pub mod mpsc;
#[cfg(all(test, not(loom_model)))]
mod oracle;
pub mod picks;
pub mod spsc;

pub use feedback::{ClassSet, Feedback, Lane, Progress};
