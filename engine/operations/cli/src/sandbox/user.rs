//! Switches the process to another user. This must happen before it starts threads or opens files.

use std::ffi::CString;

use nix::unistd::{Gid, Uid, User, getgrouplist, setgroups, setresgid, setresuid};
use rustix::process::{DumpableBehavior, set_dumpable_behavior};
use rustix::thread::{CapabilitySet, CapabilitySets, capabilities, set_capabilities, set_keep_capabilities};

/// Switches to the user `name`, keeping only the capabilities in `for_set_up`. The error message is intended for the
/// operator.
pub(crate) fn change_to(name: &str, for_set_up: CapabilitySet) -> Result<(), String> {
    let user = named(name)?;
    if rustix::process::geteuid().as_raw() == user.uid.as_raw() {
        return Ok(());
    }
    let failed = |what: &str, error: &dyn std::fmt::Display| {
        format!(
            "process.user: cannot switch to the user `{name}`: {what}: {error}. Start the engine as root or as \
             that user"
        )
    };
    let c_name = CString::new(user.name.as_str()).map_err(|error| failed("invalid name", &error))?;
    let groups = getgrouplist(&c_name, user.gid).map_err(|error| failed("group lookup", &error))?;
    switch(user.uid, user.gid, &groups, for_set_up).map_err(|(what, error)| failed(what, &error))?;
    // After a user change, the kernel marks the process as not dumpable, which blocks debuggers, core dumps and the
    // process's own access to its /proc directory. That protects secrets read as root, but the engine has not read any
    // yet.
    let _ = set_dumpable_behavior(DumpableBehavior::Dumpable);
    Ok(())
}

/// Sets the process's ids, and keeps only the capabilities in `kept`. An error includes the name of the failed step.
pub(crate) fn switch(uid: Uid, gid: Gid, groups: &[Gid], kept: CapabilitySet) -> Result<(), (&'static str, String)> {
    // Otherwise, changing the user would clear all capabilities.
    set_keep_capabilities(true).map_err(|error| ("capabilities", error.to_string()))?;
    setgroups(groups).map_err(|error| ("setgroups", error.to_string()))?;
    setresgid(gid, gid, gid).map_err(|error| ("setresgid", error.to_string()))?;
    setresuid(uid, uid, uid).map_err(|error| ("setresuid", error.to_string()))?;
    let kept = capabilities(None).map_err(|error| ("capabilities", error.to_string()))?.permitted & kept;
    let sets = CapabilitySets { effective: kept, permitted: kept, inheritable: CapabilitySet::empty() };
    set_capabilities(None, sets).map_err(|error| ("capabilities", error.to_string()))
}

/// Looks up a user by name or numeric id.
pub fn named(name: &str) -> Result<User, String> {
    let found = match name.parse() {
        Ok(number) => User::from_uid(Uid::from_raw(number)),
        Err(_) => User::from_name(name),
    };
    match found {
        Ok(Some(user)) => Ok(user),
        Ok(None) => Err(format!("process.user: this host has no user `{name}`")),
        Err(error) => Err(format!("process.user: cannot look up the user `{name}`: {error}")),
    }
}
