//! Checks the broadcast buffers.

use eventstream_config::Config;
use eventstream_control::engine::{EngineError, broadcast_obstacles};
use eventstream_control::topology::Plan;

use super::check::Check;
use super::service::{Service, UNIT};
use crate::control_socket::may_be_own_engine;

const NAME: &str = "broadcast";

/// Returns the checks that do not depend on the engine's user.
pub fn checks(config: &Config, plan: &Plan) -> Vec<Check> {
    let errors = broadcast_obstacles::for_any_user(config, plan, |pid| may_be_own_engine(config, pid));
    errors.into_iter().map(problem).collect()
}

/// Returns the checks for the user that this process has become.
pub(crate) fn user_checks(config: &Config, service: Option<&Service>) -> Vec<Check> {
    let is_deleted = service.is_some_and(|service| service.is_on("RemoveIPC"))
        && config.broadcast.iter().any(|buffer| buffer.path().starts_with("/dev/shm"));
    let deletion = is_deleted.then(|| {
        let found = format!("RemoveIPC= in {UNIT} deletes the user's files and directories in /dev/shm at each stop");
        Check::problem(NAME, found, "readers report a gap, or the engine fails to start")
            .with_fix("systemctl edit eventstream # add RemoveIPC=no under [Service]")
    });
    broadcast_obstacles::for_this_user(config).into_iter().map(problem).chain(deletion).collect()
}

fn problem(EngineError(error): EngineError) -> Check {
    Check::problem(NAME, error, "a start or a takeover fails")
}
