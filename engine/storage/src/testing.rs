//! Helpers for this crate's tests.

use eventstream_core::frame::{FrameHeader, Priority, encode};

/// Returns an encoded frame, including its length prefix.
pub fn frame(topic: &str, payload: &[u8]) -> Vec<u8> {
    let mut frame = Vec::new();
    encode(&mut frame, &FrameHeader::new(Priority::Low), topic.as_bytes(), payload);
    frame
}
