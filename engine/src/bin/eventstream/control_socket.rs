//! Finds the control socket of a running engine, and sends requests to it.

use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use eventstream::admin::{self, Request};
use eventstream::config::Config;

use crate::options::load_for_control;

/// Where the control socket may be. The last resort of a user without a session is looked for, or made, only when no place
/// before it would do.
pub fn socket_paths(config: &Config, private: fn(&Path) -> std::io::Result<PathBuf>) -> impl Iterator<Item = PathBuf> {
    // Under `process.user` that is the folder of the user that has started the engine.
    let session = std::env::var_os("XDG_RUNTIME_DIR").filter(|_| config.process.user.is_none()).map(PathBuf::from);
    let private = session.is_none().then(|| std::iter::once_with(move || private(&std::env::temp_dir()).ok()));
    config.control.socket_paths(session.into_iter().chain(private.into_iter().flatten().flatten()))
}

pub fn ask(request: &Request, config: Option<&Path>) -> Result<serde_json::Value, String> {
    ask_for_letters(request, config, &mut |_| Ok(()))
}

pub fn ask_for_letters(
    request: &Request,
    config: Option<&Path>,
    each: &mut dyn FnMut(serde_json::Value) -> Result<(), String>,
) -> Result<serde_json::Value, String> {
    let config = load_for_control(config)?;
    let own: Vec<PathBuf> = socket_paths(&config, admin::existing_private_folder).collect();
    let may_be_of_a_service = config.control.socket.is_none() && rustix::process::geteuid().is_root();
    if may_be_of_a_service && !own.iter().any(is_served) {
        let others: Vec<PathBuf> = admin::sockets_of_users().into_iter().filter(is_served).collect();
        match &others[..] {
            [] => {}
            [one] => return admin::ask([one.clone()], request, each),
            several => {
                let paths: Vec<String> = several.iter().map(|path| path.display().to_string()).collect();
                let paths = paths.join(", ");
                return Err(format!(
                    "several users run an engine ({paths}): name the configuration of one with --config"
                ));
            }
        }
    }
    admin::ask(own, request, each)
}

fn is_served(path: &PathBuf) -> bool {
    UnixStream::connect(path).is_ok()
}
