//! Text formats that the engine and the gateway share.
//!
//! - **Reading**: a whole [`file`], a stream of [`lines`], [`yaml`], [`units`] and a [`network`].
//! - **Writing**: [`csv`], [`prometheus`] metrics, terminal [`escape`]s, the [`file_mode`] of stored events, and the
//!   atomic [`replace`]ment of a file.
//! - **Checks**: [`http`] helpers, the [`host`] header, and a warning about `*` in a [`topic`].

pub mod csv;
pub mod escape;
pub mod file;
pub mod file_mode;
pub mod host;
pub mod http;
pub mod lines;
pub mod network;
pub mod prometheus;
#[cfg(unix)]
pub mod replace;
pub mod throttle;
pub mod topic;
pub mod units;
pub mod yaml;
