//! The topics that only the engine's undecoded inputs feed. A separate gateway knows of none.
//!
//! - **Threads**: the link to the engine replaces them, and the readers, shapers and writers of all bridges read them.

use std::sync::{Arc, LazyLock};

use arc_swap::ArcSwap;
use eventstream_bridging::{InputTopics, Request};
use eventstream_client::EventRef;

/// Time after its check within which a reload is applied, unless the engine has refused it.
const RELOAD_TIMEOUT_NS: u64 = 60_000_000_000;

static TOPICS: LazyLock<ArcSwap<InputTopics>> = LazyLock::new(ArcSwap::default);

pub fn set(topics: &InputTopics) {
    TOPICS.store(Arc::new(topics.clone()));
}

/// Prepares for a checked reload, whose new decoders log records before the gateway applies it.
pub fn expect(request: &Request) {
    TOPICS.rcu(|topics| {
        let mut topics = InputTopics::clone(topics);
        topics.include(&request.inputs, request.time_ns + RELOAD_TIMEOUT_NS);
        topics
    });
}

/// Returns whether an event's payload is known to be its sender's own text, even if that resembles a decoded record.
pub fn is_undecoded(event: EventRef<'_>) -> bool {
    TOPICS.load().is_undecoded(event.topic, event.received_time_ns)
}
