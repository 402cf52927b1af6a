//! Operator interfaces of a running engine: the control socket, HTTP, metrics and the web page.
//!
//! This module runs on the main thread, on one tokio runtime. It reads published counters and sets the engine's state,
//! and does not otherwise touch the data path.
#![forbid(unsafe_code)]

mod cluster;
mod control_socket;
mod display;
mod http;
mod letter_lines;
mod page;
mod prometheus;
pub mod record_line;
mod refusals;
mod reload_request;
mod reply;
mod senders;
mod signals;
mod socket_paths;
mod summary_tables;
mod viewer;

pub use cluster::ClusterRequest;
pub use control_socket::{ControlSocket, Listing, Replay, Request, Which, call};
pub use display::{StatusLine, json_for_stdout, ledger_table, queue_lines, status_page, time_table};
pub use http::start as start_http;
pub use prometheus::prometheus;
pub use refusals::refuse_requests;
pub use reload_request::ReloadRequest;
pub use reply::{ControlError, RawReply, Reply, ReplyCode};
pub use senders::Forget;
pub use signals::{Signal, Signals};
pub use socket_paths::{existing_private_folder, private_folder, sockets_of_users};
pub use summary_tables::{SummaryLine, SummaryRow, SummaryTable};
