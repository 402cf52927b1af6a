//! Enables or disables sockets' readiness notifications to their runner.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::event::epoll;
use rustix::io::Errno;

/// An epoll set that wraps a backend's sockets. The runner waits on the set instead of them. Notifications are
/// disabled while the backend leaves datagrams unread, because those datagrams would otherwise keep waking the runner.
pub(super) struct Readiness {
    set: OwnedFd,
    is_watching: bool,
}

impl Readiness {
    pub fn new<'a>(sockets: impl IntoIterator<Item = BorrowedFd<'a>>) -> io::Result<Self> {
        let set = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        for socket in sockets {
            epoll::add(&set, socket, epoll::EventData::new_u64(0), epoll::EventFlags::IN)?;
        }
        Ok(Self { set, is_watching: true })
    }

    pub fn is_watching(&self) -> bool {
        self.is_watching
    }

    #[inline]
    pub fn watch<'a>(&mut self, sockets: impl IntoIterator<Item = BorrowedFd<'a>>, is_watching: bool) {
        if is_watching != self.is_watching {
            let flags = if is_watching { epoll::EventFlags::IN } else { epoll::EventFlags::empty() };
            let modify = |socket| epoll::modify(&self.set, socket, epoll::EventData::new_u64(0), flags);
            // A closed socket has left the set. On any other failure, the next cycle tries again.
            if sockets.into_iter().all(|socket| matches!(modify(socket), Ok(()) | Err(Errno::NOENT))) {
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
