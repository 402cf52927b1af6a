//! Workers, which run your [`Handler`]. [`TestWorker`] runs it in a unit test. All three classes use the same loop:
//!
//! ```text
//!   ring ─► peek a burst ─► claim ids (transactional; batch if enabled) ─► handler ─► output ─► release frames, ring
//!                                                       └─► window (batch, if enabled) ─► handler ─► outcomes
//! ```
#![forbid(unsafe_code)]

mod acks;
mod agent;
#[warn(missing_docs)]
mod application;
mod backlog;
mod burst;
#[warn(missing_docs)]
mod context;
mod deadlines;
mod frame_queue;
#[warn(missing_docs)]
mod handler;
#[warn(missing_docs)]
mod handlers;
mod key_index;
mod outcomes;
mod output;
mod pace;
mod printed;
mod retry;
mod status;
#[warn(missing_docs)]
mod testing;
mod waits;
#[warn(missing_docs)]
mod window_view;
mod windows;

pub use agent::{Application, QueueGauge, Worker, WorkerGauges, WorkerSpec};
pub use application::{Counter, FallibleHandlers, Gauge, WorkerSetup};
pub use context::{EmitError, HandlerContext};
pub use eventstream_storage::format::rows::{FieldKey, FieldValue};
pub use handler::{CountingHandler, EventView, Handler, HandlerFactory, Outcome, handler_fn};
pub use handlers::{DefaultHandlers, Handlers, SharedHandlers};
pub use output::{LoggedTopics, Output};
pub use retry::{RetryPolicy, RetryQueue, RetryTimes};
pub use status::HandlerStatus;
pub use testing::TestWorker;
pub use window_view::{WindowEvent, WindowView};
pub use windows::{Windows, WindowsSpec};
