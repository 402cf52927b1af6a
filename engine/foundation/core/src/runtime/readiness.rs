//! Enables or disables sockets' readiness notifications to their runner.

use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::Arc;

use rustix::event::epoll;
use rustix::io::Errno;

/// The membership of a source's sockets in an epoll set. They leave it while the source leaves datagrams unread, which
/// would otherwise keep waking the runner. The kernel then has no waiter to notify, either.
#[derive(Debug, Default)]
pub struct Readiness {
    set: Option<Arc<OwnedFd>>,
    token: u64,
    is_muted: bool,
}

impl Readiness {
    /// Creates the handle for sockets that have been added to `set`, and that report `token`.
    pub fn new(set: Arc<OwnedFd>, token: u64) -> Self {
        Self { set: Some(set), token, is_muted: false }
    }

    #[inline]
    pub fn is_watching(&self) -> bool {
        !self.is_muted
    }

    #[inline]
    pub fn watch<'a>(&mut self, sockets: impl IntoIterator<Item = BorrowedFd<'a>>, is_watching: bool) {
        // After a failure, the next cycle tries again.
        if is_watching == self.is_muted && sockets.into_iter().all(|socket| self.toggle(socket)) {
            self.is_muted = !is_watching;
        }
    }

    #[cold]
    fn toggle(&self, socket: BorrowedFd<'_>) -> bool {
        let Some(set) = &self.set else { return true };
        let result = if self.is_muted {
            epoll::add(set, socket, epoll::EventData::new_u64(self.token), epoll::EventFlags::IN)
        } else {
            epoll::delete(set, socket)
        };
        // A closed socket has left the set, and a failed attempt may have changed some of the sockets.
        matches!(result, Ok(()) | Err(Errno::NOENT | Errno::EXIST))
    }
}
