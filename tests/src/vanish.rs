//! Makes the packets of TCP connections on loopback vanish without a reset, as a firewall does after a failover.

use std::process::Command;

use eventstream_support::process::capture;
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};
use socket2::{SockFilter, SockRef};

/// One end of a connection.
struct End {
    port: u16,
    peer_port: u16,
    pid: u32,
    descriptor: i32,
}

impl End {
    /// Parses a line like `ESTAB 0 0 127.0.0.1:1 127.0.0.1:2 users:(("name",pid=3,fd=4))`.
    fn parse(line: &str) -> Option<Self> {
        let port = |column: usize| line.split_whitespace().nth(column)?.rsplit(':').next()?.parse().ok();
        let value = |key: &str| line.split_once(key)?.1.split([',', ')']).next();
        let (pid, descriptor) = (value("pid=")?.parse().ok()?, value("fd=")?.parse().ok()?);
        Some(Self { port: port(3)?, peer_port: port(4)?, pid, descriptor })
    }

    /// Drops all packets that arrive here. Returns `None` if the socket has been closed.
    fn deafen(&self) -> Option<()> {
        const RETURN_ZERO: SockFilter = SockFilter::new(libc::BPF_RET as u16, 0, 0, 0);
        let process = pidfd_open(Pid::from_raw(self.pid as i32)?, PidfdFlags::empty()).ok()?;
        let copy = pidfd_getfd(process, self.descriptor, PidfdGetfdFlags::empty()).ok()?;
        let socket = SockRef::from(&copy);
        let is_same = socket.local_addr().ok()?.as_socket()?.port() == self.port;
        is_same.then(|| socket.attach_filter(&[RETURN_ZERO]).expect("a socket filter"))
    }
}

/// Silences both ends of the connections of a child process that `is_chosen` selects by their local and remote port.
/// Returns their number. New connections work.
pub fn vanish(pid: u32, is_chosen: impl Fn(u16, u16) -> bool) -> usize {
    let listing = capture(Command::new("ss").args(["--tcp", "--numeric", "--processes"])).expect("iproute2");
    let ends = Vec::from_iter(listing.lines().filter_map(End::parse));
    let deafen_both = |near: &End| {
        near.deafen()?;
        // A connection that has not been accepted has no descriptor at the far end.
        let _ = ends.iter().find(|far| (far.port, far.peer_port) == (near.peer_port, near.port)).map(End::deafen);
        Some(())
    };
    ends.iter().filter(|end| end.pid == pid && is_chosen(end.port, end.peer_port)).filter_map(deafen_both).count()
}
