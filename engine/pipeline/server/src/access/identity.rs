//! The permissions and rate limits of one user, in the form that the data path checks.

use std::sync::Arc;

use eventstream_config::{AdminAction, User};
use eventstream_core::frame::Priority;
use eventstream_core::runtime::clock::Nanos;
use eventstream_core::user::UserTag;
use eventstream_protocol::TopicFilter;
use eventstream_subscribe::Permissions;

use super::names::NameSet;
use super::rate::Rate;

/// A client's permissions and rate limits. All connections of a user share one identity, and therefore share the rate
/// limits.
#[derive(Debug)]
pub struct Identity {
    name: Box<str>,
    tag: UserTag,
    /// Whether everything is allowed. Set for in-process clients.
    is_unlimited: bool,
    has_credentials: bool,
    publish: Vec<TopicFilter>,
    subscribe: Vec<TopicFilter>,
    durable_names: NameSet,
    /// The `durable_names` of all users.
    reserved_names: Arc<NameSet>,
    max_durable_names: Option<u32>,
    is_removed: bool,
    max_priority: Priority,
    events: Option<Rate>,
    bytes: Option<Rate>,
    admin: Vec<AdminAction>,
}

impl Identity {
    pub fn of(user: User) -> Self {
        let has_credentials = !user.is_anonymous();
        let User { name, publish, subscribe, max_priority, events_per_s, bytes_per_s, admin, .. } = user;
        let (events, bytes) = (events_per_s.map(Rate::new), bytes_per_s.map(Rate::new));
        Self {
            durable_names: NameSet::new(&user.durable_names),
            max_durable_names: user.max_durable_names,
            has_credentials,
            publish,
            subscribe,
            max_priority,
            events,
            bytes,
            admin,
            ..Self::without_permissions(&name)
        }
    }

    pub(super) fn with_reserved_names(self, reserved_names: Arc<NameSet>) -> Self {
        Self { reserved_names, ..self }
    }

    pub fn unlimited(name: &str) -> Self {
        Self { is_unlimited: true, ..Self::without_permissions(name) }
    }

    /// Returns the identity for clients whose user has been removed. It has no permissions.
    pub fn removed() -> Self {
        Self { is_removed: true, ..Self::without_permissions("nobody") }
    }

    fn without_permissions(name: &str) -> Self {
        Self {
            name: name.into(),
            tag: tag_of(name),
            is_unlimited: false,
            has_credentials: false,
            publish: Vec::new(),
            subscribe: Vec::new(),
            durable_names: NameSet::default(),
            reserved_names: Arc::default(),
            max_durable_names: None,
            is_removed: false,
            max_priority: Priority::Critical,
            events: None,
            bytes: None,
            admin: Vec::new(),
        }
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the tag of the events that the user publishes.
    pub(crate) const fn tag(&self) -> UserTag {
        self.tag
    }

    pub const fn is_unlimited(&self) -> bool {
        self.is_unlimited
    }

    /// Returns whether this is a user with a token or a certificate.
    pub const fn has_credentials(&self) -> bool {
        self.has_credentials
    }

    pub const fn max_priority(&self) -> Priority {
        self.max_priority
    }

    /// Returns whether the user may perform `action` on the admin port.
    pub fn may_administer(&self, action: AdminAction) -> bool {
        self.is_unlimited || self.admin.contains(&action)
    }

    /// Returns whether the user may modify the running engine through the admin port. This is always false for
    /// anonymous clients, because any web page can make a browser send an unauthenticated request.
    pub fn may_control(&self) -> bool {
        self.admin.contains(&AdminAction::Control)
    }

    pub(crate) fn may_publish(&self, topic: &[u8]) -> bool {
        self.is_unlimited || self.publish.iter().any(|filter| filter.matches(topic))
    }

    /// Returns whether the user may subscribe to `topic`.
    pub fn may_read(&self, topic: &[u8]) -> bool {
        self.is_unlimited || self.subscribe.iter().any(|filter| filter.matches(topic))
    }

    /// Returns the overlaps of `filter` with the filters that the user may subscribe to.
    pub fn readable_parts(&self, filter: &TopicFilter) -> Vec<TopicFilter> {
        self.subscribe.iter().filter_map(|own| own.intersection(filter)).collect()
    }

    /// Returns the number of events that the rate limits allow now, assuming events of `event_bytes` each.
    pub fn credit(&self, event_bytes: u32, now: Nanos) -> u64 {
        let by_bytes = |rate: &Rate| match rate.left(now) {
            0 => 0,
            bytes => (bytes / u64::from(event_bytes.max(1))).max(1),
        };
        let by_events = self.events.as_ref().map_or(u64::MAX, |rate| rate.left(now));
        by_events.min(self.bytes.as_ref().map_or(u64::MAX, by_bytes))
    }

    /// Charges accepted events and bytes against the rate limits.
    pub fn charge(&self, events: u64, bytes: u64, now: Nanos) {
        for (rate, count) in [(&self.events, events), (&self.bytes, bytes)] {
            if let Some(rate) = rate.as_ref().filter(|_| count > 0) {
                rate.take(count, now);
            }
        }
    }
}

/// Returns the first bytes of the SHA-256 digest of a user's name.
fn tag_of(name: &str) -> UserTag {
    let digest = ring::digest::digest(&ring::digest::SHA256, name.as_bytes());
    UserTag::of_digest(std::array::from_fn(|index| digest.as_ref()[index]))
}

impl Permissions for Identity {
    fn name(&self) -> &str {
        &self.name
    }

    fn is_unlimited(&self) -> bool {
        self.is_unlimited
    }

    fn may_subscribe(&self, filter: &TopicFilter) -> bool {
        self.is_unlimited || self.subscribe.iter().any(|own| own.covers(filter))
    }

    fn is_removed(&self) -> bool {
        self.is_removed
    }

    fn may_use_name(&self, name: &str) -> bool {
        !self.reserved_names.contains(name) || self.durable_names.contains(name)
    }

    fn is_given_name(&self, name: &str) -> bool {
        self.durable_names.contains(name)
    }

    fn max_durable_names(&self) -> Option<u32> {
        self.max_durable_names
    }

    fn readable(&self) -> String {
        let filters: Vec<String> = self.subscribe.iter().map(|filter| format!("`{filter}`")).collect();
        if filters.is_empty() { "nothing".to_owned() } else { filters.join(", ") }
    }
}

#[cfg(test)]
mod tests {
    /// Tags are stored. `printf abc | sha256sum` prints the expected one.
    #[test]
    fn a_tag_is_the_same_in_every_release() {
        assert_eq!(super::tag_of("abc").0, 0xba78_16bf_8f01_cfea);
    }
}
