//! Control frame topics, for client requests and for the engine's responses and notifications.

/// Prefix of all control topics.
pub const PREFIX: &str = "$esc/";

/// Request that negotiates the version and features.
pub const HELLO: &str = "$esc/hello";
/// Request that authenticates the connection with a token.
pub const AUTH: &str = "$esc/auth";
/// Request with which a gateway asks whether it may serve one of its own clients.
pub const CALLER: &str = "$esc/caller";
/// Request that starts a subscription.
pub const SUBSCRIBE: &str = "$esc/subscribe";
/// Request that closes a subscription.
pub const UNSUBSCRIBE: &str = "$esc/unsubscribe";
/// Request for a subscription's counters.
pub const COUNT: &str = "$esc/count";
/// Request that acknowledges delivered events.
pub const DONE: &str = "$esc/done";
/// Request that dead-letters a delivered event.
pub const REJECT: &str = "$esc/reject";
/// Request that redelivers an event after a delay.
pub const RETRY: &str = "$esc/retry";
/// Request that restarts a delivered event's ack timeout.
pub const WORKING: &str = "$esc/working";
/// Request that searches the event log.
pub const SEARCH: &str = "$esc/search";
/// The start, a row, the progress or the end of a search.
pub const FOUND: &str = "$esc/found";
/// The subscription number in the events and errors of a search.
pub const SEARCH_SUB: u32 = u32::MAX;
/// Response to a request that succeeded.
pub const OK: &str = "$esc/ok";
/// Response to a request that failed, or to a malformed frame.
pub const ERROR: &str = "$esc/error";
/// Acks for published events.
pub const ACK: &str = "$esc/ack";
/// Notification that some events are no longer in the log.
pub const GAP: &str = "$esc/gap";
/// Notification of how far a subscription with a `where` filter has read.
pub const POSITION: &str = "$esc/position";
/// Notification that live events were dropped because the subscriber was too slow.
pub const DROPPED: &str = "$esc/dropped";
/// The log ids of a stream's events, sent to subscribers that set `runs`.
pub const RUNS: &str = "$esc/runs";
/// Heartbeat, sent once per second to clients that negotiated the `heartbeat` feature.
pub const HEARTBEAT: &str = "$esc/heartbeat";
/// Notification that another client has taken over the durable subscription.
pub const TAKEN_OVER: &str = "$esc/taken_over";
/// Notification that an operator has moved the durable name to another position.
pub const MOVED: &str = "$esc/moved";
/// Notification of a bridge's saved position.
pub const SAVED: &str = "$esc/saved";
