//! Finds the control socket of a running engine, and sends requests to it.

use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use eventstream_admin::{ControlError, RawReply, Reply, Request};
use eventstream_config::Config;
use rustix::net::sockopt::socket_peercred;

use crate::options::load_for_control;

/// Returns the candidate paths of the control socket.
///
/// The last candidate is in a fallback directory for users without a login session. That directory is only looked up or
/// created if no earlier path works.
pub fn socket_paths(config: &Config, private: fn(&Path) -> std::io::Result<PathBuf>) -> impl Iterator<Item = PathBuf> {
    // With `process.user`, this directory belongs to the user who started the engine, so it is not used.
    let session = std::env::var_os("XDG_RUNTIME_DIR").filter(|_| config.process.user.is_none()).map(PathBuf::from);
    let private = session.is_none().then(|| std::iter::once_with(move || private(&std::env::temp_dir()).ok()));
    config.control.socket_paths(session.into_iter().chain(private.into_iter().flatten().flatten()))
}

pub fn ask(request: &Request, config: Option<&Path>) -> Result<serde_json::Value, String> {
    fetch(request, config)
}

pub(crate) fn ask_for_letters<V: serde::de::DeserializeOwned>(
    request: &Request,
    config: Option<&Path>,
    each: &mut dyn FnMut(serde_json::Value) -> Result<(), String>,
) -> Result<V, String> {
    let reply = find_and_call(request, config, each).and_then(RawReply::parse);
    reply.map(|reply| reply.value).map_err(|error| error.message)
}

/// Like [`ask`], but also returns the reply's code.
pub fn call(request: &Request, config: Option<&Path>) -> Result<Reply, ControlError> {
    find_and_call(request, config, &mut |_| Ok(()))?.parse()
}

/// Sends a request, and reads its reply without building a tree.
pub fn fetch<V: serde::de::DeserializeOwned>(request: &Request, config: Option<&Path>) -> Result<V, String> {
    ask_for_letters(request, config, &mut |_| Ok(()))
}

fn find_and_call(
    request: &Request,
    config: Option<&Path>,
    each: &mut dyn FnMut(serde_json::Value) -> Result<(), String>,
) -> Result<RawReply, ControlError> {
    let config = load_for_control(config)?;
    let own: Vec<PathBuf> = socket_paths(&config, eventstream_admin::existing_private_folder).collect();
    let may_be_a_service = config.control.socket.is_none() && rustix::process::geteuid().is_root();
    if may_be_a_service && !own.iter().any(is_served) {
        let others: Vec<PathBuf> = eventstream_admin::sockets_of_users().into_iter().filter(is_served).collect();
        match &others[..] {
            [] => {}
            [one] => return eventstream_admin::call([one.clone()], request, each),
            several => {
                let paths: Vec<String> = several.iter().map(|path| path.display().to_string()).collect();
                let paths = paths.join(", ");
                return Err(format!(
                    "several users are running an engine ({paths}); select an engine by passing its configuration \
                     file with --config"
                )
                .into());
            }
        }
    }
    eventstream_admin::call(own, request, each)
}

fn is_served(path: &PathBuf) -> bool {
    UnixStream::connect(path).is_ok()
}

/// Returns whether a process may be the engine that serves the configuration's control socket.
pub(crate) fn may_be_own_engine(config: &Config, pid: u32) -> bool {
    let may_be_a_users = config.control.socket.is_none() && rustix::process::geteuid().is_root();
    let others = may_be_a_users.then(eventstream_admin::sockets_of_users).into_iter().flatten();
    socket_paths(config, eventstream_admin::existing_private_folder).chain(others).any(
        |path| match UnixStream::connect(path) {
            Ok(stream) => socket_peercred(stream).is_ok_and(|peer| peer.pid.as_raw_pid().cast_unsigned() == pid),
            Err(error) => error.kind() == std::io::ErrorKind::PermissionDenied,
        },
    )
}
