//! The gateway as a child process.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command};

use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags,
    recvmsg, sendmsg,
};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::{Link, Request};

const BINARY: &str = "eventstream-gateway";

/// A running gateway, which is killed on drop. Its log goes to this process's standard error.
pub struct GatewayProcess {
    pub child: Child,
    pub link: Link,
}

impl GatewayProcess {
    /// Starts the gateway that is beside this binary, or else in `PATH`.
    pub fn start(request: &Request, spawn: impl FnOnce(Command) -> io::Result<Child>) -> Result<Self, String> {
        let beside = std::env::current_exe().ok().map(|own| own.with_file_name(BINARY)).filter(|path| path.exists());
        let mut command = Command::new(beside.unwrap_or_else(|| BINARY.into()));
        // In its own group, it does not get the terminal's Ctrl-C, and so stops when the engine requests that.
        command.arg("attached").env_remove("NOTIFY_SOCKET").process_group(0);
        let started = UnixStream::pair().and_then(|(ours, theirs)| {
            send_output(&ours)?;
            command.stdin(OwnedFd::from(theirs.try_clone()?)).stdout(OwnedFd::from(theirs));
            Ok(Self { child: spawn(command)?, link: Link::new(ours) })
        });
        let mut process = started.map_err(|error| {
            format!("cannot start {BINARY}, which bridges need: {error}; install it beside this binary, or in PATH")
        })?;
        process.send(request)?;
        Ok(process)
    }

    pub fn send(&mut self, message: &impl Serialize) -> Result<(), String> {
        self.link.send(message).map_err(|error| format!("cannot write to {BINARY}: {error}"))
    }

    /// Returns the next response. The outer error means that the gateway has failed to give one.
    pub fn receive<T: DeserializeOwned>(&mut self) -> Result<Result<T, String>, String> {
        let response = self.link.receive(true).ok().flatten();
        response.ok_or_else(|| format!("{BINARY} gave no valid response; check that it has the engine's version"))
    }
}

/// Passes on this process's standard output. It travels with a space, which a reader of JSON ignores.
fn send_output(socket: &UnixStream) -> io::Result<()> {
    let (output, mut space) = (io::stdout(), [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))]);
    let (descriptors, mut control) = ([output.as_fd()], SendAncillaryBuffer::new(&mut space));
    control.push(SendAncillaryMessage::ScmRights(&descriptors));
    Ok(sendmsg(socket, &[IoSlice::new(b" ")], &mut control, SendFlags::NOSIGNAL).map(drop)?)
}

/// Returns the standard output of the process that has started this gateway. Call this before reading the request.
pub fn receive_output() -> Option<OwnedFd> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let (mut control, flags) = (RecvAncillaryBuffer::new(&mut space), RecvFlags::PEEK | RecvFlags::CMSG_CLOEXEC);
    recvmsg(io::stdin(), &mut [IoSliceMut::new(&mut [0])], &mut control, flags).ok()?;
    let RecvAncillaryMessage::ScmRights(mut descriptors) = control.drain().next()? else { return None };
    descriptors.next()
}

impl Drop for GatewayProcess {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
