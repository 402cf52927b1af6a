//! Controls a gateway that is a service of its own: a notice names the bridges to run, and a socket beside it carries
//! checks and states. Neither has the file's text, because other users can reach them.

use std::fs::{self, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};

use eventstream_bridging::{Link, Notice, Request};
use eventstream_server::access::GATEWAY_USER;
use eventstream_text::replace::{self, Access};
use nix::unistd::{User, geteuid};
use rustix::net::sockopt::socket_peercred;

use super::LOG_TARGET;

pub struct ServiceGateway {
    notice: PathBuf,
    listener: Option<UnixListener>,
    pub link: Option<Link>,
}

impl ServiceGateway {
    pub fn new(notice: PathBuf) -> Self {
        Self { notice, listener: None, link: None }
    }

    pub fn listen(&mut self) {
        let path = Notice::socket_beside(&self.notice);
        let bound = remove(&path).and_then(|()| {
            let listener = UnixListener::bind(&path)?;
            fs::set_permissions(&path, Permissions::from_mode(0o666))?;
            listener.set_nonblocking(true).map(|()| listener)
        });
        self.listener = bound.inspect_err(|error| {
            tracing::warn!(target: LOG_TARGET, path = %path.display(), %error, "cannot listen for the gateway; it will not check reloads");
        }).ok();
    }

    /// Lets the gateway connect to the next run.
    pub fn close(&mut self) {
        (self.listener, self.link) = (None, None);
    }

    /// Takes the latest connection.
    pub fn accept(&mut self) {
        /// Bounds a step, however fast other users connect.
        const CONNECTIONS_MAX: usize = 64;
        let streams = self.listener.iter().flat_map(UnixListener::incoming).map_while(Result::ok).take(CONNECTIONS_MAX);
        self.link = streams.filter(is_trusted).last().map(Link::new).or(self.link.take());
    }

    /// Replaces the notice, or removes it if there are no bridges.
    pub fn notify(&self, wanted: Option<Request>) -> Result<(), String> {
        let write = || {
            let Some(Request { engine, time_ns, checksum, plans, finishing, inputs, .. }) = wanted else {
                return remove(&self.notice);
            };
            let notice = Notice { engine, accepted_ns: time_ns, checksum, plans, finishing, inputs };
            replace::replace(&Access::Public, &self.notice, &serde_json::to_vec(&notice)?)
        };
        write().map_err(|error| format!("{}: {error}", self.notice.display()))
    }
}

/// Without the package's user, only the directory's mode restricts who may connect.
fn is_trusted(stream: &UnixStream) -> bool {
    let is_service = |uid| User::from_name(GATEWAY_USER).is_ok_and(|user| user.is_none_or(|it| it.uid.as_raw() == uid));
    let peer = socket_peercred(stream).map(|peer| peer.uid.as_raw());
    peer.is_ok_and(|uid| uid == 0 || uid == geteuid().as_raw() || is_service(uid))
}

fn remove(path: &Path) -> io::Result<()> {
    fs::remove_file(path).or_else(|error| if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(error) })
}
