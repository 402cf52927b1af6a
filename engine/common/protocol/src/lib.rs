//! Constants and types of the wire protocol, shared by the engine and the Rust client.
//!
//! See `docs/internals/protocol.md` for the specification.
#![forbid(unsafe_code)]
#![warn(missing_docs)]

pub mod control;
mod filter;
mod priority;
mod status;

pub use filter::{TopicFilter, Topics};
pub use priority::{Class, Priority};
pub use status::{STATUS_DUPLICATE, Status};

/// Protocol version in `$esc/hello`.
pub const VERSION: u32 = 1;

/// Size of a frame's length field.
pub const LENGTH_BYTES: usize = 4;
/// Size of the flags and topic length fields, which follow the length field in every frame.
pub const HEADER_BYTES: usize = 3;
/// Largest frame that an engine can be configured to accept.
pub const FRAME_BYTES_MAX: u32 = 16 << 20;

/// The frame has a 16-byte event id.
pub const FLAG_ID: u8 = 0x80;
/// The frame has the sender's timestamp.
pub const FLAG_TIME: u8 = 0x40;
/// The sender requests an ack. TCP only.
pub const FLAG_ACK: u8 = 0x20;
/// The frame has a delivery header. Only the engine sets this, in frames for subscribers.
pub const FLAG_DELIVERY: u8 = 0x10;
/// Flags that make a published frame malformed.
pub const FLAGS_RESERVED: u8 = 0x18;
/// Marks a frame whose payload is a typed row. It is reserved on the wire, so only a decoder can set it.
pub const FLAG_ROW: u8 = 0x08;
/// Bits of the flags byte that hold the priority.
pub const PRIORITY_MASK: u8 = 0x07;

/// Prefix of the [control topics](control). Clients cannot publish events under it.
pub const RESERVED_PREFIX: &[u8] = control::PREFIX.as_bytes();
/// Name of the log stream for topics that no configured stream matches.
pub const DEFAULT_STREAM: &str = "default";
/// The bits of an offset from this one on number the stream that a subscription has followed its topics to. The offsets
/// of 31 such streams stay below 2^53, where JavaScript's numbers are exact.
pub const FOLLOWED_STREAM_SHIFT: u32 = 48;
/// Prefix of access tokens, which lets people and secret scanners distinguish a token from its hash.
pub const TOKEN_PREFIX: &str = "esc_";

/// Checks the name of a durable subscription or a consumer group. The error is the rule.
pub fn check_durable_name(name: &str) -> Result<(), &'static str> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte);
    let is_valid = (1..=64).contains(&name.len()) && name.bytes().all(is_allowed) && !name.starts_with('.');
    is_valid.ok_or("1 to 64 letters, digits, `_`, `.` or `-`, and must not start with a dot")
}
