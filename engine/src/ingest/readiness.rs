//! Enables or disables a socket's readiness notifications to its runner.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::event::epoll;

/// An epoll set that wraps a single socket. The runner waits on the set instead of the socket. Notifications are
/// disabled while the backend leaves datagrams unread, because those datagrams would otherwise keep waking the runner.
pub(super) struct Readiness {
    set: OwnedFd,
    is_watching: bool,
}

impl Readiness {
    pub fn new(socket: BorrowedFd<'_>) -> io::Result<Self> {
        let set = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        epoll::add(&set, socket, epoll::EventData::new_u64(0), epoll::EventFlags::IN)?;
        Ok(Self { set, is_watching: true })
    }

    pub fn is_watching(&self) -> bool {
        self.is_watching
    }

    #[inline]
    pub fn watch(&mut self, socket: BorrowedFd<'_>, is_watching: bool) {
        if is_watching != self.is_watching {
            let flags = if is_watching { epoll::EventFlags::IN } else { epoll::EventFlags::empty() };
            // On failure the old state stays, and the next cycle tries again.
            if epoll::modify(&self.set, socket, epoll::EventData::new_u64(0), flags).is_ok() {
                self.is_watching = is_watching;
            }
        }
    }
}

impl AsFd for Readiness {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.set.as_fd()
    }
}
