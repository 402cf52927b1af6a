//! Keeps each durable subscription or group for the user who created it, and enforces the users' quotas.
//!
//! A name that the users file gives to some users is for those alone. Any other name is for its *owner*, who is known by
//! the user name, and so outlasts a new token and a removal. A consumer that a client with full access has created has
//! no owner, until a user joins it.
//!
//! Owners are stored separately from the positions, because older versions discard a position that has an unknown
//! field. The owners of local consumers are in the file `subscriptions/owners`. Those of replicated consumers are in the
//! cluster's log. The time at which a bridge with a journal has created its consumer is stored in the same way.
//!
//! - **Thread**: the delivery agent's runner. A node that is not the leader waits for the leader before it assigns a name.
//! - **Invariant**: a new consumer's owner is saved before its position.

use std::collections::HashMap;

use eventstream_core::runtime::clock::Nanos;
use eventstream_storage::StorageError;
use serde::{Deserialize, Serialize};

use super::consumer::Consumer;
use super::following::leased_name;
use super::shared::Positions;
use super::store::NameKind;
use super::{DurableConsumers, Joining, Key};
use crate::Permissions;
use crate::frames::Refusal;

const LOG_TARGET: &str = "eventstream::subscribe::durable::owners";

const KEY_PREFIX: &str = "owner ";

/// A name has one owner for both kinds, because a bridge can change its kind and keep its position.
pub(super) const KINDS: [NameKind; 2] = [NameKind::Group, NameKind::Durable];

/// A request for the leader to list the owners of the replicated consumers with these keys.
#[derive(Serialize, Deserialize)]
pub(super) struct OwnerQuery {
    owners_of: Vec<(NameKind, String)>,
}

/// Returns the error for a name that `user` may not use.
pub(crate) fn name_refusal(name: &str, user: &str) -> Refusal {
    let message = format!(
        "the name `{name}` belongs to another user. Choose another, or add it to the durable_names of user `{user}` and \
         of all others who need it in the users file, and reload"
    );
    Refusal::new("not_allowed", message)
}

/// Returns the name of `user`, unless that may use `name` whatever its owner.
fn required_owner<'u>(user: &'u dyn Permissions, name: &str) -> Option<&'u str> {
    (!user.is_unlimited() && !user.is_given_name(name)).then(|| user.name())
}

fn check_owner(user: &dyn Permissions, name: &str, owner: Option<&str>) -> Result<(), Refusal> {
    match required_owner(user, name).zip(owner) {
        Some((user, owner)) if user != owner => Err(name_refusal(name, user)),
        _ => Ok(()),
    }
}

impl Joining<'_> {
    /// Returns the client's user, unless that may use the name whatever its owner.
    pub(super) fn required_owner(&self) -> Option<&str> {
        required_owner(self.user?, &self.options.name)
    }

    /// Checks that the client may use a consumer of `owner`.
    pub(super) fn check_owner(&self, owner: Option<&str>) -> Result<(), Refusal> {
        self.user.map_or(Ok(()), |user| check_owner(user, &self.options.name, owner))
    }
}

/// Returns the key under which a consumer's owner is stored.
pub(super) fn owner_key(kind: NameKind, name: &str) -> String {
    format!("{KEY_PREFIX}{} {name}", kind.as_str())
}

/// Returns the key of a consumer's `where` filter in the cluster's log. It has the prefix of an owner, because older
/// versions ignore an unknown owner, and report any other entry as an unreadable position.
pub(super) fn filter_key(kind: NameKind, name: &str) -> String {
    format!("{KEY_PREFIX}where {} {name}", kind.as_str())
}

/// Returns the key of a consumer's packed position in the cluster's log. It has the same prefix for the same reason.
pub(super) fn packed_key(kind: NameKind, name: &str) -> String {
    format!("{KEY_PREFIX}packed {} {name}", kind.as_str())
}

/// Returns the key of a consumer's time of creation. It has the same prefix for the same reason.
pub(super) fn created_key(kind: NameKind, name: &str) -> String {
    format!("{KEY_PREFIX}created {} {name}", kind.as_str())
}

impl Consumer {
    /// Returns whether the consumer has an entry among the owners.
    pub(super) fn has_owner_entry(&self) -> bool {
        self.owner.is_some() || self.created_ns != 0
    }

    /// Returns the stored form of the time of creation, if there is one.
    pub(super) fn created_text(&self) -> Option<String> {
        (self.created_ns != 0).then(|| self.created_ns.to_string())
    }
}

/// Splits the cluster's entries into owners and positions.
pub(super) fn split_owners(entries: Positions) -> (HashMap<String, String>, Positions) {
    let (owners, positions): (Positions, _) = entries.into_iter().partition(|(key, _)| key.starts_with(KEY_PREFIX));
    (owners.into_iter().filter_map(|(key, user)| Some((key, String::from_utf8(user).ok()?))).collect(), positions)
}

impl DurableConsumers {
    /// Returns the existing consumer that a request would join, or that a bridge would convert to the requested kind.
    fn requested(&self, joining: &Joining<'_>) -> Option<&Consumer> {
        let convertible = KINDS.into_iter().filter(|_| joining.options.bridge.is_some());
        let id = [joining.kind()].into_iter().chain(convertible).find_map(|kind| self.known(joining, kind))?;
        self.consumers.get(&id)
    }

    /// Refuses a request for an existing consumer of another user.
    pub(super) fn check_owner(&self, joining: &Joining<'_>) -> Result<(), Refusal> {
        match self.requested(joining) {
            Some(Consumer { owner: None, kind, .. }) => self.check_namesakes(joining, &[*kind]),
            consumer => joining.check_owner(consumer.and_then(|consumer| consumer.owner.as_deref())),
        }
    }

    /// Refuses a name that another user has for one of `kinds`, on this node or in the cluster's log. A node's own names
    /// must work without a leader, so one that does not respond is no reason to refuse.
    pub(super) fn check_namesakes(&self, joining: &Joining<'_>, kinds: &[NameKind]) -> Result<(), Refusal> {
        if joining.required_owner().is_none() {
            return Ok(());
        }
        let name = &joining.options.name;
        let local = kinds.iter().filter_map(|kind| self.id_of(*kind, false, name));
        // The leader may have deleted a consumer that this node has handed to it.
        let local = local.filter(|id| !self.is_handed_off(*id, joining.streams));
        let mut owners = Vec::from_iter(local.filter_map(|id| self.consumers[&id].owner.clone()));
        if let Some(stream) = joining.streams.replicated_name() {
            let keys = kinds.iter().flat_map(|kind| [(*kind, name.clone()), (*kind, leased_name(name, stream))]);
            let query = OwnerQuery { owners_of: keys.collect() };
            owners.extend(match self.is_leader() {
                true => self.replicated_owners(query),
                false => self.call_leader(&query).unwrap_or_default(),
            });
        }
        owners.iter().try_for_each(|owner| joining.check_owner(Some(owner)))
    }

    pub(super) fn replicated_owners(&self, query: OwnerQuery) -> Vec<String> {
        let ids = query.owners_of.into_iter().filter_map(|(kind, name)| self.id_of(kind, true, &name));
        ids.filter_map(|id| self.consumers[&id].owner.clone()).collect()
    }

    /// Keeps the name of a bridge in the engine's file for the engine's gateway, while it has no owner. Any other gateway
    /// has already been refused.
    pub(super) fn check_bridge_name(&self, joining: &Joining<'_>) -> Result<(), Refusal> {
        let name = &joining.options.name;
        let is_foreign = !joining.options.wants_runs && self.holders.is_reserved(name);
        let is_unowned = || self.requested(joining).is_none_or(|consumer| consumer.owner.is_none());
        joining
            .required_owner()
            .filter(|_| is_foreign && is_unowned())
            .map_or(Ok(()), |user| Err(name_refusal(name, user)))
    }

    /// Checks that a member whose permissions have changed may stay.
    pub fn check_member(&self, key: Key, user: &dyn Permissions) -> Result<(), Refusal> {
        self.consumer_of(key).map_or(Ok(()), |consumer| check_owner(user, &consumer.name, consumer.owner.as_deref()))
    }

    /// Records the user of a joining member, which becomes the owner of a consumer that has none.
    pub(super) fn record_user(&mut self, id: u32, joining: &Joining<'_>, now: Nanos) {
        self.require_owner(id, joining.required_owner());
        let unowned = self.consumers.get_mut(&id).filter(|consumer| consumer.owner.is_none());
        let Some((consumer, user)) = unowned.zip(joining.user) else { return };
        tracing::info!(target: LOG_TARGET, name = &*consumer.name, user = user.name(), "a subscription without an owner now belongs to its first user");
        consumer.owner = Some(user.name().to_owned());
        consumer.is_dirty = true;
        self.have_owners_changed |= !consumer.is_shared;
        // A failure must not keep the member from its events. The periodic save reports it, and tries again.
        let _ = if consumer.is_shared { self.save_shared() } else { self.save_owners() };
        self.save_due.get_or_insert(now);
    }

    /// Returns an error if `user` has no quota left for a new consumer.
    pub(super) fn check_quota(&self, user: Option<&dyn Permissions>) -> Result<(), Refusal> {
        let Some(user) = user else { return Ok(()) };
        // A leased position belongs to a follower, which counts on its node.
        let is_leased = |consumer: &Consumer| consumer.name.contains('@');
        let is_owned = |consumer: &&Consumer| consumer.owner.as_deref() == Some(user.name()) && !is_leased(consumer);
        let owned = self.consumers.values().filter(is_owned).count();
        let free = self.names_max.saturating_sub(self.ids.len());
        let limit = match user.max_durable_names() {
            Some(most) if owned >= most as usize => "has reached its quota (max_durable_names)",
            None if owned >= free => "the remaining capacity (subscriptions.names) is reserved for other users",
            _ => return Ok(()),
        };
        let message = format!(
            "user `{}` has created {owned} durable subscriptions and groups, and {limit}; delete an unused one, or raise the user's \
             max_durable_names",
            user.name()
        );
        Err(Refusal::new("too_many_names", message))
    }

    /// Assigns stored owners to the local consumers, or to the replicated ones if `is_shared` is set.
    pub(super) fn restore_owners(&mut self, mut owners: HashMap<String, String>, is_shared: bool) {
        for consumer in self.consumers.values_mut().filter(|consumer| consumer.is_shared == is_shared) {
            consumer.owner = owners.remove(&owner_key(consumer.kind, &consumer.name));
            let created = owners.remove(&created_key(consumer.kind, &consumer.name));
            consumer.created_ns = created.and_then(|text| text.parse().ok()).unwrap_or(0);
        }
        // A crash can leave the owner of a consumer that was never saved.
        self.have_owners_changed |= !is_shared && !owners.is_empty();
    }

    /// Loads the owners of the local consumers.
    pub(super) fn load_owners(&mut self) {
        match self.store.as_ref().map(|store| store.read_owners()) {
            Some(Ok(owners)) => self.restore_owners(owners.into_iter().collect(), false),
            Some(Err(error)) => {
                tracing::error!(target: LOG_TARGET, %error, "cannot read the owners of durable subscriptions; each will belong to the first user \
                 who joins it")
            }
            None => {}
        }
    }

    /// Saves the owners of the local consumers, if they have changed.
    pub(super) fn save_owners(&mut self) -> Result<(), StorageError> {
        let Some(store) = self.store.as_ref().filter(|_| self.have_owners_changed) else { return Ok(()) };
        let own = self.consumers.values().filter(|consumer| !consumer.is_shared);
        let times = Vec::from_iter(own.clone().filter_map(|one| Some((one, one.created_text()?))));
        let times = times.iter().map(|(one, text)| (created_key(one.kind, &one.name), text.as_str()));
        let owners = own.filter_map(|one| Some((owner_key(one.kind, &one.name), one.owner.as_deref()?)));
        store.write_owners(owners.chain(times))?;
        self.have_owners_changed = false;
        Ok(())
    }
}
