//! Finds the control socket of a running engine, and sends requests to it.

use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use eventstream_admin::{RawReply, Reply, Request};
use eventstream_config::Config;
use eventstream_metrics::Report;
use rustix::net::sockopt::socket_peercred;
use serde::de::DeserializeOwned;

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

/// Sends a request to the engine of a configuration file, and returns the value in its reply.
pub fn ask<V: DeserializeOwned>(request: &Request, config: Option<&Path>) -> Result<V, String> {
    call(request, config, &mut |_| Ok(())).map(|reply| reply.value)
}

/// Like [`ask`], but returns the whole reply, and passes the dead letters that precede it to `each`.
pub fn call<V: DeserializeOwned>(
    request: &Request,
    config: Option<&Path>,
    each: &mut dyn FnMut(serde_json::Value) -> Result<(), String>,
) -> Result<Reply<V>, String> {
    let paths = find_engine(&load_for_control(config)?)?;
    eventstream_admin::call(paths, request, each).and_then(RawReply::parse).map_err(|error| error.message)
}

/// Returns the report of the engine on the configuration's own control socket, if one is running.
pub fn running_report(config: &Config) -> Option<Report> {
    let paths = socket_paths(config, eventstream_admin::existing_private_folder);
    Some(eventstream_admin::call(paths, &Request::Status, |_| Ok(())).ok()?.parse().ok()?.value)
}

/// Returns the paths to try. Without an engine of its own, root gets that of another user.
fn find_engine(config: &Config) -> Result<Vec<PathBuf>, String> {
    let own: Vec<PathBuf> = socket_paths(config, eventstream_admin::existing_private_folder).collect();
    let may_be_a_service = config.control.socket.is_none() && rustix::process::geteuid().is_root();
    if !may_be_a_service || own.iter().any(is_served) {
        return Ok(own);
    }
    let others: Vec<PathBuf> = eventstream_admin::sockets_of_users().into_iter().filter(is_served).collect();
    if others.len() > 1 {
        let paths = Vec::from_iter(others.iter().map(|path| path.display().to_string())).join(", ");
        return Err(format!(
            "several users are running an engine ({paths}); select an engine by passing its configuration file with \
             --config"
        ));
    }
    Ok(if others.is_empty() { own } else { others })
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
