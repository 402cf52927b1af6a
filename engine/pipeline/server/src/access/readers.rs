//! The local accounts that may read events if the engine has no users: root, the engine's user, the user of the
//! packaged bridges, and the members of the engine's group or of `eventstream-readers`.

use std::ffi::CString;

use nix::unistd::{Gid, Group, Uid, User, getegid, geteuid, getgrouplist};

/// The user of the gateway's services.
pub const GATEWAY_USER: &str = "eventstream-gateway";
const READERS_GROUP: &str = "eventstream-readers";

#[derive(Clone, Copy, Debug)]
pub(super) struct Readers {
    engine_user: Uid,
    engine_group: Gid,
}

impl Readers {
    pub fn of_this_process() -> Self {
        Self { engine_user: geteuid(), engine_group: getegid() }
    }

    /// Returns whether `uid` may read, whatever the user database says.
    pub fn is_privileged(self, uid: u32) -> bool {
        uid == 0 || uid == self.engine_user.as_raw()
    }

    /// Looks `uid` up in the user database, which may block. The error says how to make the account a reader.
    pub fn check(self, uid: u32) -> Result<(), String> {
        if self.is_privileged(uid) {
            return Ok(());
        }
        let failed = |error: &dyn std::fmt::Display| {
            format!("cannot look up the local user {uid}, who therefore may not read events: {error}. Try again")
        };
        let Some(user) = User::from_uid(uid.into()).map_err(|error| failed(&error))? else {
            return Err(format!(
                "the local user {uid} may not read events. Give it an account in the group {READERS_GROUP}"
            ));
        };
        let name = CString::new(user.name.as_str()).map_err(|error| failed(&error))?;
        let groups = getgrouplist(&name, user.gid).map_err(|error| failed(&error))?;
        if user.name == GATEWAY_USER || groups.contains(&self.engine_group) {
            return Ok(());
        }
        let name = user.name;
        let create = match Group::from_name(READERS_GROUP).map_err(|error| failed(&error))? {
            Some(group) if groups.contains(&group.gid) => return Ok(()),
            Some(_) => String::new(),
            None => format!("groupadd {READERS_GROUP} && "),
        };
        Err(format!(
            "the local user {name} may neither read events nor use the gateway. As root, run `{create}usermod -aG {READERS_GROUP} {name}`"
        ))
    }
}
