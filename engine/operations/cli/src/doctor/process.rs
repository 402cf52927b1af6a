//! Selects the process to check, which is either the systemd service or this shell.
//!
//! `doctor` then switches to that process's user and capabilities, so that the kernel applies the same access checks as
//! it would to the engine.

use std::ffi::CString;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use eventstream_config::Config;
use nix::unistd::{Gid, Group, User, getgrouplist};
use rustix::thread::{CapabilitySet, capabilities};

use super::check::{Check, Level};
use super::service::{Service, UNIT};
use crate::sandbox::{Privileges, files, user};

const NAME: &str = "process";
const NO_START: &str = "the engine fails to start";

/// Returns the systemd service if it uses this configuration file. Also returns a check result that tells the user
/// which process is being checked.
pub fn choose(config_file: Option<&Path>) -> (Option<Service>, Check) {
    let own = "checking the engine as if it were started from this shell";
    let Some(service) = Service::installed() else { return (None, Check::ok(NAME, own)) };
    let Some(file) = service.config() else { return (None, Check::ok(NAME, own)) };
    let real = |path: &Path| path.canonicalize().ok();
    if config_file.and_then(real).is_none_or(|checked| Some(checked) != real(file)) {
        return (None, Check::ok(NAME, format!("{own}; to check {UNIT}, pass --config {}", file.display())));
    }
    if !rustix::process::geteuid().is_root() {
        let costs = "the service's user, capabilities and limits are not checked";
        let advice = Check::advice(NAME, format!("{own}, because only root can check {UNIT}"), costs);
        return (None, advice.with_fix(format!("sudo eventstream doctor --config {}", file.display())));
    }
    let check =
        Check::ok(NAME, format!("checking the engine as if it were started by {UNIT} (user {})", service.user()));
    (Some(service), check)
}

/// Permanently switches this process to the engine's user, and returns any problems with that user or its file access.
pub(crate) fn assume(config: &Config, config_file: Option<&Path>, service: Option<&Service>) -> Vec<Check> {
    let mut checks = Vec::new();
    let mut config = config.clone();
    if let Some(service) = service {
        checks.extend(read_only_paths(&config, service));
        // systemd creates these directories at startup and makes the service's user their owner.
        let is_prepared = |path: &Path| {
            let directory = service.managed_directory(path);
            directory.is_some_and(|directory| !directory.metadata().is_ok_and(|metadata| metadata.uid() != 0))
        };
        config.storage.directory.take_if(|path| is_prepared(path));
        config.control.socket.take_if(|path| is_prepared(path));
        if let Err(error) = become_service(service) {
            let found = format!("cannot switch to the user of {UNIT}: {error}");
            checks.push(
                Check::problem("user", found, NO_START)
                    .with_fix("correct the User= and Group= settings in the unit file"),
            );
            return checks;
        }
    }
    if config.process.user.is_some() {
        // Drop privileges in the same way as the engine does at startup.
        let refused = Privileges::take(&config, config_file, None).err();
        let fix = "correct process.user or the path's permissions, and start the engine as root or as that user";
        checks.extend(refused.map(|reason| Check::problem("user", reason, NO_START).with_fix(fix)));
    } else if !capabilities(None).is_ok_and(|own| own.effective.contains(CapabilitySet::DAC_OVERRIDE)) {
        let denied = files::needing_capabilities(files::of_run(&config, config_file, None)).unwrap_or_default();
        checks.extend(denied.first().map(|first| {
            Check::problem("files", format!("the engine's user cannot {first}"), NO_START)
                .with_fix("create the configured path if it is missing, and change its owner or permissions")
        }));
    }
    checks.extend(super::broadcast::user_checks(&config, service));
    // Without the service, the gateway is a child of the engine, and has no capabilities.
    let table = config.gateway.snmp_file.as_deref().and_then(Path::parent).filter(|_| service.is_none());
    for denied in files::needing_capabilities(Vec::from_iter(table.map(|it| files::to_write("gateway.snmp.file", it))))
        .unwrap_or_default()
    {
        let problem = Check::problem("files", format!("the gateway cannot {denied}"), "interfaces have no names");
        checks.push(problem.with_fix("choose a directory that the engine's user owns"));
    }
    checks
}

/// Like [`assume`], for `eventstream check`. Returns each problem with its fix, and none if only root could find them.
pub(crate) fn permission_problems(config: &Config, config_file: Option<&Path>) -> Vec<String> {
    let ((service, chosen), own) = (choose(config_file), nix::unistd::geteuid());
    let is_other = |name| !user::named(name).is_ok_and(|user| user.uid == own);
    if chosen.level != Level::Ok || !own.is_root() && config.process.user.as_deref().is_some_and(is_other) {
        return Vec::new();
    }
    let text = |check: Check| check.found + &check.fix.map(|fix| format!("; fix: {fix}")).unwrap_or_default();
    assume(config, config_file, service.as_ref()).into_iter().map(text).collect()
}

fn read_only_paths(config: &Config, service: &Service) -> Vec<Check> {
    let paths = [
        ("storage.directory", config.storage.directory.as_deref(), NO_START),
        ("control.socket", config.control.socket.as_deref().and_then(Path::parent), "commands cannot reach the engine"),
    ];
    let check = |(key, path, costs): (&str, Option<&Path>, &str)| {
        let path = path.filter(|path| service.is_read_only(path))?.display();
        let found = format!("{path} ({key}) is read-only for {UNIT}");
        Some(
            Check::problem("files", found, costs)
                .with_fix(format!("systemctl edit eventstream # add ReadWritePaths={path} under [Service]")),
        )
    };
    let buffers = Vec::from_iter(config.broadcast.iter().map(|buffer| buffer.path()));
    let buffers = buffers.iter().map(|path| ("broadcast", path.parent(), NO_START));
    paths.into_iter().chain(buffers).filter_map(check).collect()
}

/// Sets this process's user, groups and capabilities to those that systemd gives the service.
fn become_service(service: &Service) -> Result<(), Box<dyn std::error::Error>> {
    let name = service.user();
    // A dynamic user only exists while the service is running. Use `nobody`, which also owns no files.
    let is_dynamic = service.is_on("DynamicUser");
    let user = if is_dynamic { user::named("nobody") } else { user::named(name) };
    let User { name, uid, gid, .. } = user.map_err(|_| format!("this host has no user `{name}`"))?;
    let gid = service.value("Group").filter(|_| !is_dynamic).map_or(Ok(gid), group)?;
    let mut groups = getgrouplist(&CString::new(name)?, gid)?;
    for name in service.words("SupplementaryGroups") {
        groups.push(group(name)?);
    }
    user::switch(uid, gid, &groups, service.capabilities(uid.is_root())).map_err(|(_, error)| error.into())
}

fn group(name: &str) -> Result<Gid, String> {
    let named = || Group::from_name(name).ok().flatten().map(|group| group.gid);
    name.parse().ok().map(Gid::from_raw).or_else(named).ok_or_else(|| format!("this host has no group `{name}`"))
}
