//! Removes the payloads from the dead letters of some topics, before they reach a buffer or a file.
//!
//! - **Threads**: the control thread selects the topics, and the log writer's thread applies them.

use std::sync::{Arc, Mutex};

use eventstream_core::frame::{FrameView, LENGTH_BYTES, Shape};
use eventstream_core::runtime::lock;

use crate::format::{PAYLOAD_OMITTED, Record, rejection_text};

type TopicTest = Box<dyn Fn(&[u8]) -> bool + Send>;

/// The topics whose dead letters have no payloads. Clones share them.
#[derive(Clone, Default)]
pub struct OmittedPayloads(Arc<Mutex<Option<TopicTest>>>);

impl OmittedPayloads {
    pub fn set(&self, has_topic: Option<TopicTest>) {
        *lock(&self.0) = has_topic;
    }

    /// Returns the frame and the rejection message to store instead of the record's own, if its payload is omitted.
    pub(super) fn strip(&self, record: &Record<'_>) -> Option<(Vec<u8>, String)> {
        let body = record.frame.get(LENGTH_BYTES..)?;
        let shape = Shape::from_header(*body.first_chunk()?);
        let event = FrameView::new(body, shape);
        if event.payload().is_empty() || !lock(&self.0).as_ref()?(event.topic_bytes()) {
            return None;
        }
        let head = &body[..shape.payload_start()];
        let message = format!("{PAYLOAD_OMITTED} {}", record.rejection.unwrap_or_default());
        Some(([&(head.len() as u32).to_be_bytes(), head].concat(), rejection_text(message.trim_end())))
    }
}
