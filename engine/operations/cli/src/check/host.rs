//! Checks a configuration against this host's files: the paths to write, and the users.

use std::path::Path;

use eventstream_config::{AdminAction, Config, User, load_users};
use eventstream_control::topology::Plan;
use rustix::fs::{Access, FsWord, PROC_SUPER_MAGIC, access, statfs};
use rustix::io::Errno;

use super::feeds::Feed;

/// From statfs(2).
const SYSFS_MAGIC: FsWord = 0x6265_6572;

/// Returns the warnings. Call this last, because it switches to the engine's user for good.
pub fn warnings(config: &Config, plan: &Plan, config_file: Option<&Path>) -> Vec<String> {
    let (users, mut paths) = (user_warnings(config), unwritable_paths(config));
    paths.extend(crate::doctor::broadcast_problems(config, plan));
    if paths.is_empty() {
        paths = crate::doctor::permission_problems(config, config_file);
    }
    [users, paths].concat()
}

/// Warns about the paths that no user can write.
fn unwritable_paths(config: &Config) -> Vec<String> {
    let of_file = |path: &Path| match path.is_dir() {
        true => Some(format!("{} is a directory", path.display())),
        false => obstacle(path.parent()?),
    };
    let obstacles = [
        ("storage.directory", config.storage.directory.as_deref().and_then(obstacle)),
        ("control.socket", config.control.socket.as_deref().and_then(of_file)),
        ("gateway.snmp.file", config.gateway.snmp_file.as_deref().and_then(of_file)),
    ];
    let warning = |(key, obstacle): (_, Option<String>)| {
        Some(format!("{} cannot be written, because {}; choose another path", config.places.of(key), obstacle?))
    };
    obstacles.into_iter().filter_map(warning).collect()
}

/// Returns why no user can create `directory`, or files in it.
fn obstacle(directory: &Path) -> Option<String> {
    let existing = directory.ancestors().find(|path| path.symlink_metadata().is_ok())?;
    let is_virtual = statfs(existing).is_ok_and(|found| [PROC_SUPER_MAGIC, SYSFS_MAGIC].contains(&found.f_type));
    if !existing.is_dir() {
        return Some(format!("{} is not a directory", existing.display()));
    }
    (is_virtual || access(existing, Access::WRITE_OK) == Err(Errno::ROFS))
        .then(|| format!("{} is read-only", existing.display()))
}

fn user_warnings(config: &Config) -> Vec<String> {
    let Some(Ok(users)) = config.access.users_file.as_ref().map(load_users) else { return Vec::new() };
    let mut warnings = Vec::new();
    if config.access.allow_anonymous == Some(false) && users.iter().any(User::is_anonymous) {
        let place = config.places.of("access.allow_anonymous");
        warnings.push(format!("{place} overrides the user `anonymous`; remove this key"));
    }
    let scrapers = users.iter().filter(|user| user.admin.contains(&AdminAction::Metrics));
    let filters = Vec::from_iter(scrapers.flat_map(|user| &user.subscribe));
    for input in config.inputs.iter().filter(|input| input.configures_statsd_page()) {
        let is_readable = |feed: &Feed<'_>| filters.iter().any(|filter| feed.reaches(filter.as_str()));
        if !Feed::of_input(config, input).iter().any(is_readable) {
            warnings.push(format!(
                "{}: no user can read input {} at /metrics/statsd; give one `admin: [metrics]`, and the input's topics \
                 in `subscribe`",
                config.places.of("access.users_file"),
                input.name
            ));
        }
    }
    warnings
}
