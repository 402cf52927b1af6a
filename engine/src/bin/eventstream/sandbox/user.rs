//! Changes the user of the process, before it has other threads or opens files.

use std::ffi::CString;

use nix::unistd::{Uid, User, getgrouplist, setgroups, setresgid, setresuid};
use rustix::process::{DumpableBehavior, set_dumpable_behavior};
use rustix::thread::{CapabilitySet, CapabilitySets, capabilities, set_capabilities, set_keep_capabilities};

/// Runs on as this user, with those of the capabilities that set-up takes. The reason on failure is for the operator.
pub fn change_to(name: &str, for_set_up: CapabilitySet) -> Result<(), String> {
    let user = named(name)?;
    if rustix::process::geteuid().as_raw() == user.uid.as_raw() {
        return Ok(());
    }
    let failed = |what: &str, error: &dyn std::fmt::Display| {
        format!(
            "process.user: cannot change to the user `{name}`: {what}: {error}. Only root can, or start the engine as that user"
        )
    };
    let c_name = CString::new(user.name.as_str()).map_err(|error| failed("its name", &error))?;
    let groups = getgrouplist(&c_name, user.gid).map_err(|error| failed("its groups", &error))?;
    // Without this the change of user takes all capabilities.
    set_keep_capabilities(true).map_err(|error| failed("capabilities", &error))?;
    setgroups(&groups).map_err(|error| failed("setgroups", &error))?;
    setresgid(user.gid, user.gid, user.gid).map_err(|error| failed("setresgid", &error))?;
    setresuid(user.uid, user.uid, user.uid).map_err(|error| failed("setresuid", &error))?;
    let kept = capabilities(None).map_err(|error| failed("capabilities", &error))?.permitted & for_set_up;
    let sets = CapabilitySets { effective: kept, permitted: kept, inheritable: CapabilitySet::empty() };
    set_capabilities(None, sets).map_err(|error| failed("capabilities", &error))?;
    // The kernel keeps the memory of a process that has changed its user from debuggers and core files, and its folder in /proc from itself.
    // It was root's that could read another's secrets; the engine has read none yet.
    let _ = set_dumpable_behavior(DumpableBehavior::Dumpable);
    Ok(())
}

/// By name or by number.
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
