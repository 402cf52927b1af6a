//! Decides which topics and senders a client of the admin port may see.
//!
//! A client may know a sender if it may subscribe to all topics that the sender's events can have. [`Redactor`] applies
//! these rules to reports, overviews and findings.

mod redactor;

use std::fmt::Display;
use std::sync::Arc;

use eventstream_config::{Input, Keep};
use eventstream_protocol::TopicFilter;
use eventstream_server::access::Identity;
use eventstream_subscribe::Permissions as _;
pub(crate) use redactor::Redactor;

/// The placeholder for the sender's address in a topic pattern.
pub(crate) const SOURCE: &str = "{source}";
const HOSTNAME: &str = "{hostname}";

/// A client's permission to see event data, which includes topics and senders.
#[derive(Clone)]
pub(crate) enum Viewer {
    Unrestricted,
    User(Arc<Identity>),
    /// A client that may read no events.
    Excluded,
}

impl Viewer {
    /// Returns whether the client may read the events of `topic`.
    pub fn may_read_topic(&self, topic: &str) -> bool {
        match self {
            Self::Unrestricted => true,
            Self::User(user) => user.may_read(topic.as_bytes()),
            Self::Excluded => false,
        }
    }

    /// Returns whether the client may read all topics that match `filter`. A level with a placeholder can have any value.
    fn may_read_all(&self, filter: &str) -> bool {
        let Self::User(user) = self else { return matches!(self, Self::Unrestricted) };
        let levels = Vec::from_iter(filter.split('/').map(|level| if level.contains('{') { "+" } else { level }));
        TopicFilter::parse(&levels.join("/")).is_ok_and(|filter| user.may_subscribe(&filter))
    }

    /// Returns whether the client may know the sender at `address` of an input that has these `filters`.
    pub fn may_know_sender(&self, filters: &[String], address: impl Display) -> bool {
        filters.iter().all(|filter| self.may_read_all(&filter.replace(SOURCE, &address.to_string())))
    }

    /// Like [`may_know_sender`](Self::may_know_sender), but also takes the host name of a sender that has only one.
    pub fn may_list_sender(&self, input: &Input, address: &str, hostname: Option<&str>) -> bool {
        // A topic would have other characters replaced.
        let is_plain = |name: &&str| name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte));
        let hostname = hostname.filter(is_plain);
        let own = |pattern: &str| filter_of(&pattern.replace(HOSTNAME, hostname.unwrap_or(HOSTNAME)), input);
        self.may_know_sender(&Vec::from_iter(patterns_of(input).into_iter().map(own)), address)
    }

    /// Returns whether the client may know every sender of an input that has these `filters`.
    pub fn may_know_all_senders(&self, filters: &[String]) -> bool {
        filters.iter().all(|filter| self.may_read_all(filter))
    }
}

/// Returns a filter for the topics of `pattern`, with [`SOURCE`] left in place.
fn filter_of(pattern: &str, input: &Input) -> String {
    let pattern = pattern.replace("{port}", &input.port().to_string()).replace("{input}", &input.name);
    let levels = pattern.split('/').map(|level| if level.replace(SOURCE, "").contains('{') { "+" } else { level });
    levels.collect::<Vec<_>>().join("/")
}

/// Returns the topic patterns of an input's events, or of its summaries if it keeps no events.
fn patterns_of(input: &Input) -> Vec<&str> {
    match input.decoding.as_ref().filter(|own| own.keep == Keep::None && !own.summaries.is_empty()) {
        Some(decoding) => decoding.summaries.iter().map(|summary| summary.topic.as_str()).collect(),
        None => vec![input.topic.as_str()],
    }
}

/// Returns a filter for each of the [patterns](patterns_of) of an input.
pub(crate) fn filters_of(input: &Input) -> Vec<String> {
    patterns_of(input).into_iter().map(|pattern| filter_of(pattern, input)).collect()
}
