//! Tracks which user created each durable subscription or group, to enforce quotas.
//!
//! Owners are stored separately from the positions, because older versions discard a position that has an unknown
//! field. The owners of local consumers are in the file `subscriptions/owners`, which is written together with the
//! positions. Those of replicated consumers are in the cluster's log. A consumer with no known owner does not count
//! against any quota.

use eventstream_storage::StorageError;

use super::DurableConsumers;
use super::shared::Positions;
use super::store::NameKind;
use crate::Permissions;
use crate::frames::Refusal;

const LOG_TARGET: &str = "eventstream::subscribe::durable::owners";

const KEY_PREFIX: &str = "owner ";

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

/// Splits the cluster's entries into owners and positions.
pub(super) fn split_owners(entries: Positions) -> (Vec<(String, String)>, Positions) {
    let (owners, positions): (Positions, _) = entries.into_iter().partition(|(key, _)| key.starts_with(KEY_PREFIX));
    (owners.into_iter().filter_map(|(key, user)| Some((key, String::from_utf8(user).ok()?))).collect(), positions)
}

impl DurableConsumers {
    /// Returns an error if `user` has no quota left for a new consumer.
    pub(super) fn check_quota(&self, user: Option<&dyn Permissions>) -> Result<(), Refusal> {
        let Some(user) = user else { return Ok(()) };
        let owned = self.consumers.values().filter(|consumer| consumer.owner.as_deref() == Some(user.name())).count();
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
    pub(super) fn restore_owners(&mut self, owners: Vec<(String, String)>, is_shared: bool) {
        let mut owners: std::collections::HashMap<_, _> = owners.into_iter().collect();
        for consumer in self.consumers.values_mut().filter(|consumer| consumer.is_shared == is_shared) {
            consumer.owner = owners.remove(&owner_key(consumer.kind, &consumer.name));
        }
    }

    /// Loads the owners of the local consumers.
    pub(super) fn load_owners(&mut self) {
        match self.store.as_ref().map(|store| store.read_owners()) {
            Some(Ok(owners)) => self.restore_owners(owners, false),
            Some(Err(error)) => {
                tracing::error!(target: LOG_TARGET, %error, "cannot read the owners of durable subscriptions; existing subscriptions will not count against \
                 any user's quota")
            }
            None => {}
        }
    }

    /// Saves the owners of the local consumers, if they have changed.
    pub(super) fn save_owners(&mut self) -> Result<(), StorageError> {
        let Some(store) = self.store.as_ref().filter(|_| self.have_owners_changed) else { return Ok(()) };
        let own = self.consumers.values().filter(|consumer| !consumer.is_shared);
        store.write_owners(own.filter_map(|one| Some((owner_key(one.kind, &one.name), one.owner.as_deref()?))))?;
        self.have_owners_changed = false;
        Ok(())
    }
}
