//! The set of file descriptors that an idle runner waits on.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, epoll, poll};

use super::agent::Agent;
use super::readiness::Readiness;
use super::waker::Waker;

/// Maximum number of ready descriptors that one wait reports.
const EVENTS_MAX: usize = 8;
/// Shorter timeouts use `ppoll`, because `epoll_wait` rounds up to milliseconds.
const PRECISE_BELOW: Duration = Duration::from_millis(2);

/// An epoll set with a runner's waker and its agents' descriptors.
#[derive(Clone)]
pub(super) struct EpollSet(Arc<OwnedFd>);

/// The descriptors that were ready when a wait returned. Each is identified by an agent index and a descriptor index.
pub(super) struct Ready {
    events: [epoll::Event; EVENTS_MAX],
    count: usize,
}

impl EpollSet {
    pub fn new(waker: &Waker, agents: &mut [Box<dyn Agent>]) -> io::Result<Self> {
        let set = Arc::new(epoll::create(epoll::CreateFlags::CLOEXEC)?);
        // Each write to the eventfd is an edge, so the runner never has to read it.
        let edges = epoll::EventFlags::IN | epoll::EventFlags::ET;
        epoll::add(&set, waker.descriptor(), epoll::EventData::new_u64(u64::MAX), edges)?;
        for (agent, owner) in agents.iter_mut().zip(0_u64..) {
            let Some(wakeups) = agent.wakeups() else { continue };
            for (descriptor, index) in wakeups.descriptors().into_iter().zip(0..) {
                let bit = 1 << u32::min(index, u32::BITS - 1);
                let token = epoll::EventData::new_u64(owner << u32::BITS | bit);
                epoll::add(&set, descriptor, token, epoll::EventFlags::IN)?;
            }
        }
        for (agent, owner) in agents.iter_mut().zip(0_u64..) {
            if let Some(wakeups) = agent.wakeups() {
                wakeups.watched_by(Readiness::new(set.clone(), owner << u32::BITS | 1));
            }
        }
        Ok(Self(set))
    }

    /// Blocks until a descriptor is ready or `timeout` expires, and returns the ready descriptors. Returns `None` if
    /// the wait failed, or if more descriptors may be ready than one call can report.
    pub fn wait(&self, timeout: Duration) -> Option<Ready> {
        let mut events = [epoll::Event { flags: epoll::EventFlags::empty(), data: epoll::EventData::new_u64(0) }; _];
        let is_precise = timeout < PRECISE_BELOW;
        let mut timeout = Timespec { tv_sec: timeout.as_secs() as i64, tv_nsec: i64::from(timeout.subsec_nanos()) };
        if is_precise
            && poll(&mut [PollFd::new(&self.0, PollFlags::IN)], Some(&std::mem::take(&mut timeout))).ok()? == 0
        {
            return Some(Ready { events, count: 0 });
        }
        let count = epoll::wait(&self.0, &mut events[..], Some(&timeout)).ok().filter(|count| *count < EVENTS_MAX)?;
        Some(Ready { events, count })
    }
}

impl Ready {
    /// Returns whether the wait timed out.
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Returns a bitmask of an agent's ready descriptors.
    pub fn of(&self, agent: usize) -> u32 {
        let tokens = self.events[..self.count].iter().map(|event| event.data.u64());
        tokens.filter(|token| token >> u32::BITS == agent as u64).fold(0, |bits, token| bits | token as u32)
    }
}
