//! The interface through which subscriptions check a client's permissions.

use std::fmt::Debug;

use eventstream_storage::TopicFilter;

/// Read permissions of a user.
pub trait Permissions: Debug + Send + Sync {
    /// Returns the user's name.
    fn name(&self) -> &str;

    /// Returns whether the user may do everything.
    fn is_unlimited(&self) -> bool;

    /// Returns whether the user may read every topic that `filter` matches.
    fn may_subscribe(&self, filter: &TopicFilter) -> bool;

    /// Returns whether the user was removed while the client was connected.
    fn is_removed(&self) -> bool;

    /// Returns `false` if this name of a durable subscription or group is given only to other users.
    fn may_use_name(&self, name: &str) -> bool;

    /// Returns whether the user is given this name, and so may use it whatever its owner.
    fn is_given_name(&self, name: &str) -> bool;

    /// Returns how many durable subscriptions and groups the user may create, or `None` if the user has no explicit
    /// quota. Without a quota, a user may create another one only while the engine has room for more than that user
    /// already owns.
    fn max_durable_names(&self) -> Option<u32>;

    /// Lists the filters that the user may subscribe to, for error messages.
    fn readable(&self) -> String;
}
