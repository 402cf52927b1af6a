//! Enforces the read permissions of subscribers, if access control is enabled.
//!
//! A subscription is accepted only if its user may read every topic that its filter can match. Individual events
//! therefore need no permission check.

use std::sync::Arc;

use eventstream_metrics::Counter;
use eventstream_storage::TopicFilter;

use super::super::client::Client;
use super::super::durable::name_refusal;
use super::super::frames::{self, Refusal};
use super::super::link::ConnectionKey;
use super::DeliveryAgent;
use crate::Permissions;

/// The error code for a filter that matches topics that the client may not read.
const NOT_ALLOWED: &str = "not_allowed";
/// The error code sent when the subscriptions of a removed user are closed.
const AUTH_REQUIRED: &str = "auth_required";

/// Checks that the client may use `filter` and, for a durable subscription or group, `name`.
pub(super) fn check_permissions(client: &Client, filter: &TopicFilter, name: Option<&str>) -> Result<(), Refusal> {
    let Some(identity) = &client.identity else { return Ok(()) };
    if identity.is_removed() {
        return Err(Refusal::new(AUTH_REQUIRED, "authentication failed: this client's user account has been removed"));
    }
    let user = identity.name();
    if !identity.may_subscribe(filter) {
        let message = format!(
            "user `{user}` may subscribe to {}, not to all of `{filter}`. Narrow the filter, or add it to the user's \
             `subscribe` in the users file",
            identity.readable()
        );
        return Err(Refusal::new(NOT_ALLOWED, message));
    }
    if let Some(name) = name.filter(|name| !identity.may_use_name(name)) {
        return Err(name_refusal(name, user));
    }
    Ok(())
}

impl DeliveryAgent {
    /// Updates a client's permissions. Disconnects the client if one of its subscriptions is no longer allowed. The
    /// client receives the reason when it tries to subscribe again.
    pub(super) fn identify(&mut self, connection: ConnectionKey, identity: Arc<dyn Permissions>) {
        let Some(client) = self.clients.get_mut(&connection) else { return };
        client.identity = Some(identity.clone());
        let Some(client) = self.clients.get(&connection) else { return };
        let refused = client.subs.iter().find_map(|(sub, of)| {
            let key = (connection, *sub);
            let (filter, name) = match self.fan_outs.get(of.fan_out) {
                Some(fan_out) => (&fan_out.kind.filter, None),
                None => self.names.table.filter_and_name(key).map(|(filter, name)| (filter, Some(name)))?,
            };
            let checked = check_permissions(client, filter, name);
            Some((*sub, checked.and_then(|()| self.names.check_member(key, &*identity)).err()?))
        });
        let Some((sub, refusal)) = refused.or_else(|| self.searches.refusal(connection, client)) else { return };
        if let Some(client) = self.clients.get_mut(&connection) {
            let is_mid_frame = client.waiting_bytes() > 0;
            // Discard the buffered output, because it was selected under the old permissions.
            let waiting = client.give_up();
            self.counters.add(Counter::SUBSCRIPTION_DROPPED_GONE, waiting);
            if !is_mid_frame {
                client.push_control(|out| frames::error(out, Some(sub), &refusal, 0, true));
                let _ = client.flush();
            }
            client.disconnect();
        }
        self.remove_all(connection);
        self.list(connection);
    }

    /// Removes details from a mismatch error, so that a restricted user cannot see the filter of another client's
    /// durable subscription or group.
    pub(super) fn redact(&self, connection: ConnectionKey, refusal: Refusal) -> Refusal {
        let is_limited = self.clients.get(&connection).is_some_and(|client| client.limited_user().is_some());
        if is_limited && matches!(refusal.code, "group_mismatch" | "durable_mismatch") {
            return Refusal::new(
                refusal.code,
                "the name is already in use with a different filter, `where`, key, stream or set of classes",
            );
        }
        refusal
    }
}
