//! Keeps each name for the user who created it, and enforces the limits on the number of names.
//!
//! A name that the users file gives to some users is for those alone. Any other name is for its *owner*, who is known by
//! the user name, and so outlasts a new token and a removal. A name that a client with full access has created has no
//! owner, until a user joins it.

use eventstream_names::NameKind;

use super::{Joining, Key, Names};
use crate::Permissions;
use crate::frames::Refusal;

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

    /// Checks that the client may use a name of `owner`.
    pub(super) fn check_owner(&self, owner: Option<&str>) -> Result<(), Refusal> {
        self.user.map_or(Ok(()), |user| check_owner(user, &self.options.name, owner))
    }
}

impl Names {
    /// Checks that a member whose permissions have changed may stay.
    pub fn check_member(&self, key: Key, user: &dyn Permissions) -> Result<(), Refusal> {
        let record = self.table.of_member(key).map(|name| &name.record);
        record.map_or(Ok(()), |record| check_owner(user, &record.name, record.owner.as_deref()))
    }

    /// Refuses a name that another user has, on this node or among the `owners` that the leader has reported. A new name
    /// has one owner for both kinds, because a bridge can change its kind and keep its position.
    pub(super) fn check_owners(
        &self,
        joining: &Joining<'_>,
        mut owners: Vec<(NameKind, String)>,
    ) -> Result<(), Refusal> {
        let Joining { options, .. } = joining;
        let own = NameKind::ALL.map(|kind| Some((kind, self.table.get(kind, &options.name)?.record.owner.clone()?)));
        owners.extend(own.into_iter().flatten());
        if self.table.find(joining.kind(), &options.name).is_some() || owners.iter().any(|it| it.0 == joining.kind()) {
            owners.retain(|(kind, _)| *kind == joining.kind());
        }
        owners.iter().try_for_each(|(_, owner)| joining.check_owner(Some(owner)))?;
        // The name of a bridge in the engine's file is kept for its gateway while it has no owner.
        let is_kept = owners.is_empty() && !options.wants_runs && self.holders.is_reserved(&options.name);
        joining.required_owner().filter(|_| is_kept).map_or(Ok(()), |user| Err(name_refusal(&options.name, user)))
    }

    /// Returns the owner of each name that this node has, or keeps as the leader.
    fn all_owners(&self) -> impl Iterator<Item = Option<&str>> {
        let records = self.registry().into_iter().flat_map(|registry| registry.records());
        let others = records.filter(|(key, _)| self.table.find(key.kind, &key.name).is_none());
        self.table
            .names
            .values()
            .map(|name| name.record.owner.as_deref())
            .chain(others.map(|(_, it)| it.owner.as_deref()))
    }

    /// Checks that the engine has capacity for a new name, and that `user` has quota left.
    pub(super) fn check_capacity(&self, user: Option<&dyn Permissions>) -> Result<(), Refusal> {
        let most = self.names_max;
        let free = most.saturating_sub(self.all_owners().count());
        if free == 0 {
            let message = format!(
                "the limit of {most} durable subscriptions and groups (subscriptions.names) has been reached; delete an \
                 unused one"
            );
            return Err(Refusal::new("too_many_names", message));
        }
        let Some(user) = user else { return Ok(()) };
        let owned = self.all_owners().filter(|owner| *owner == Some(user.name())).count();
        let limit = match user.max_durable_names() {
            Some(most) if owned >= most as usize => "has reached its quota (max_durable_names)",
            None if owned >= free => "the remaining capacity (subscriptions.names) is reserved for other users",
            _ => return Ok(()),
        };
        let message = format!(
            "user `{}` has created {owned} durable subscriptions and groups, and {limit}; delete an unused one, or raise \
             the user's max_durable_names",
            user.name()
        );
        Err(Refusal::new("too_many_names", message))
    }
}
