//! Decides which topics and senders a client of the admin port may see.

use std::sync::Arc;

use eventstream_server::access::Identity;

/// A client's permission to see event data, which includes topics and senders.
#[derive(Clone)]
pub(crate) enum Viewer {
    Unrestricted,
    User(Arc<Identity>),
    /// A client that may read no events.
    Excluded,
}

impl Viewer {
    pub fn of(user: Option<Arc<Identity>>, is_loopback: bool) -> Self {
        match user {
            Some(user) if !user.is_unlimited() => Self::User(user),
            None if !is_loopback => Self::Excluded,
            _ => Self::Unrestricted,
        }
    }

    /// Returns whether the client may read the events of `topic`.
    pub fn may_read_topic(&self, topic: &str) -> bool {
        match self {
            Self::Unrestricted => true,
            Self::User(user) => user.may_read(topic.as_bytes()),
            Self::Excluded => false,
        }
    }
}
