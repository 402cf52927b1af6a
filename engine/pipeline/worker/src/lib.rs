//! Workers, which run the handler. All three classes use the same loop.
//!
//! ```text
//!   ring ─► peek a burst ─► claim ids (transactional; batch if enabled) ─► handler ─► outcome ─► release frames, ring
//!                                                       └─► window (batch, if enabled) ─► handler ─► outcomes
//! ```
#![forbid(unsafe_code)]

mod acks;
mod agent;
mod backlog;
mod burst;
mod deadlines;
#[deny(missing_docs)]
mod handler;
#[deny(missing_docs)]
mod handlers;
mod key_index;
mod pace;
mod retry;
mod waits;
#[deny(missing_docs)]
mod window_view;
mod windows;

#[doc(hidden)]
pub use agent::{Worker, WorkerSpec};
pub use handler::{CountingHandler, EventView, Handler, HandlerFactory, Outcome};
pub use handlers::{DefaultHandlers, Handlers, SharedHandlers};
#[doc(hidden)]
pub use retry::{RetryPolicy, RetryQueue};
pub use window_view::{WindowEvent, WindowView};
#[doc(hidden)]
pub use windows::{Windows, WindowsSpec};
