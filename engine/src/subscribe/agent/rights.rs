//! What subscribers may read, where clients have identities.
//!
//! A subscription is taken if its filter matches only topics that its user may read, and refused otherwise. So no event is looked at for the
//! rights of its readers.

use std::sync::Arc;

use super::super::client::Client;
use super::super::frames::{self, Refusal};
use super::super::link::ConnectionKey;
use super::DeliveryAgent;
use crate::metrics::Counter;
use crate::storage::TopicFilter;
use crate::subscribe::Permissions;

/// The code with which a filter is refused that matches more than the client may read.
const NOT_ALLOWED: &str = "not_allowed";
/// The code with which the subscriptions of a removed user are closed.
const AUTH_REQUIRED: &str = "auth_required";

/// Checks a subscription's filter, and its name if it is durable or of a group.
pub(super) fn check_rights(client: &Client, filter: &TopicFilter, name: Option<&str>) -> Result<(), Refusal> {
    let Some(identity) = &client.identity else { return Ok(()) };
    if identity.is_removed() {
        return Err(Refusal::new(AUTH_REQUIRED, "authentication failed: this client's user has been removed"));
    }
    let user = identity.name();
    if !identity.may_subscribe(filter) {
        let message = format!("user `{user}` may subscribe to {}, not to all of `{filter}`", identity.readable());
        return Err(Refusal::new(NOT_ALLOWED, message));
    }
    if let Some(name) = name.filter(|name| !identity.may_use_name(name)) {
        let message = format!(
            "the name `{name}` is reserved for other users; choose another, or add it to durable_names of user `{user}`"
        );
        return Err(Refusal::new(NOT_ALLOWED, message));
    }
    Ok(())
}

impl DeliveryAgent {
    /// A client may read this from now on. One that has a subscription to more is disconnected: when it comes back, it is told why.
    pub(super) fn identify(&mut self, connection: ConnectionKey, identity: Arc<dyn Permissions>) {
        let Some(client) = self.clients.get_mut(&connection) else { return };
        client.identity = Some(identity);
        let Some(client) = self.clients.get(&connection) else { return };
        let refused = client.subs.iter().find_map(|(sub, of)| {
            let of_fan_out = self.fan_outs.get(of.fan_out).map(|fan_out| &fan_out.kind.filter);
            let filter = of_fan_out.or_else(|| self.durable.filter_of((connection, *sub)))?;
            Some((*sub, check_rights(client, filter, self.durable.joined_name((connection, *sub))).err()?))
        });
        let Some((sub, refusal)) = refused else { return };
        let subs: Vec<u32> = client.subs.keys().copied().collect();
        if let Some(client) = self.clients.get_mut(&connection) {
            let is_mid_frame = client.waiting_bytes() > 0;
            // What waits for its socket is of the rights that it had.
            let waiting = client.give_up();
            self.counters.add(Counter::SUBSCRIPTION_DROPPED_GONE, waiting);
            if !is_mid_frame {
                client.say(|out| frames::error(out, Some(sub), &refusal, 0, true));
                let _ = client.flush();
            }
            client.disconnect();
        }
        subs.into_iter().for_each(|sub| _ = self.remove(connection, sub));
        self.list(connection);
    }

    /// A refusal without the filter that other clients have chosen for a name.
    pub(super) fn discreet(&self, connection: ConnectionKey, refusal: Refusal) -> Refusal {
        let is_limited = self
            .clients
            .get(&connection)
            .and_then(|client| client.identity.as_ref())
            .is_some_and(|of| !of.is_unlimited());
        if is_limited && matches!(refusal.code, "group_mismatch" | "durable_mismatch") {
            return Refusal::new(refusal.code, "the name has another filter, key, stream or other classes");
        }
        refusal
    }
}
