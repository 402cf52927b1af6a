//! The thread that drives a node. It feeds the node ticks, messages, disk results and requests, and acts on the node's
//! output.
//!
//! - **Overload**: all input queues are bounded. Disk results are handled first, then peer messages, then requests.
//! - **Invariant**: the thread blocks only on its own queues, except when it reads entries from disk for a follower
//!   that is far behind.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use crossbeam_channel::{Select, TryRecvError};

use super::commit_notices::CommitNotices;
use super::disk_thread::DiskThread;
use super::layout::{LayoutProposal, OwnAnnouncement};
use super::outage::NodeHost;
use super::status::{CATCHING_UP, Status};
use super::{Answer, Kept, Proposed, Request};
use crate::Records;
use crate::format::{LAYOUT_KEY, StreamEnds};
use crate::node::{Node, Place, Refused, Stopped};

/// Maximum number of items taken from one queue before moving to the next.
const BURST: usize = 64;

pub(crate) struct RaftThread<R> {
    pub node: Node<R>,
    pub disk: DiskThread,
    pub host: NodeHost<R>,
    /// Positions that are sent once readers can see the streams up to these ends.
    pub awaiting_streams: Vec<(StreamEnds, Kept, Answer<Option<Kept>>)>,
    pub clock: Clock,
    /// How long a leader that is shutting down tries to transfer leadership.
    pub hand_over_time: Duration,
    /// Proposed entries that are not yet committed, in log order.
    pub open: VecDeque<(Place, Answer<Proposed>)>,
    pub notices: CommitNotices,
    pub announcement: OwnAnnouncement,
    pub(super) layout: LayoutProposal,
}

/// Tracks the time since startup and when the next tick is due.
pub struct Clock {
    started: Instant,
    interval: Duration,
    next: Instant,
}

impl Clock {
    pub fn new(interval: Duration) -> Self {
        let started = Instant::now();
        Self { started, interval, next: started + interval }
    }

    fn now_ns(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    /// Returns whether a tick is due. Missed ticks are skipped. Otherwise, after a process pause, the node would start
    /// an election before reading its pending messages.
    fn ticks(&mut self) -> bool {
        let now = Instant::now();
        let is_due = now >= self.next;
        if is_due {
            self.next = (self.next + self.interval).max(now);
        }
        is_due
    }
}

impl<R: Records + Clone> RaftThread<R> {
    /// Runs until shutdown is requested. Reopens the log after a disk fault.
    pub fn run(&mut self) -> io::Result<()> {
        while let Err(cause) = self.participate() {
            self.open.drain(..).for_each(|(_, answer)| answer(Proposed::TermLost));
            self.awaiting_streams.clear();
            // Dropping the old thread waits for its current job.
            self.disk = DiskThread::start(&self.host.repairer.directory)?;
            let Some(node) = self.host.reopen(cause) else { break };
            self.node = node;
        }
        Ok(())
    }
}

impl<R: Records> RaftThread<R> {
    /// Runs until shutdown is requested or a fault stops the node.
    fn participate(&mut self) -> Result<(), Stopped> {
        let mut ends_at = None;
        loop {
            self.wait(ends_at.is_some());
            if ends_at.is_none() && self.host.repairer.is_stopping() {
                self.node.hand_over()?;
                ends_at = Some(Instant::now() + self.hand_over_time);
            }
            self.finish_job()?;
            if self.clock.ticks() {
                self.tick()?;
            }
            for _ in 0..BURST {
                let Ok(incoming) = self.host.inbox.try_recv() else { break };
                if let Some(message) = self.host.peers.accept_message(incoming) {
                    self.node.step(message)?;
                    self.collect()?;
                }
            }
            for _ in 0..BURST {
                let Ok(request) = self.host.requests.try_recv() else { break };
                self.serve(request)?;
                self.collect()?;
            }
            self.send_positions();
            // A node that is stopping may have no later chance to send its notices.
            let notices = self.notices.take_due(ends_at.is_none().then(Instant::now));
            notices.for_each(|notice| self.host.peers.send(notice));
            let is_over = |ends_at: Instant| !self.node.must_finish_leading() || Instant::now() >= ends_at;
            if ends_at.is_some_and(is_over) {
                return Ok(());
            }
        }
    }

    /// Waits until there is something to do.
    fn wait(&self, is_stopping: bool) {
        let mut select = Select::new();
        select.recv(&self.disk.done);
        select.recv(&self.host.inbox);
        select.recv(&self.host.requests);
        if !is_stopping {
            select.recv(&self.host.repairer.stop);
        }
        let _ = select.ready_deadline(self.notices.next_due().map_or(self.clock.next, |due| due.min(self.clock.next)));
    }

    fn send_positions(&mut self) {
        let (streams, term) = (self.host.opener.streams(), self.node.positions().map(|(term, _)| term));
        let is_due = |(ends, kept, _): &mut (StreamEnds, Kept, _)| {
            Some(kept.0) != term || streams.is_none_or(|streams| streams.has_reached(ends, |stream| stream.written))
        };
        for (_, kept, answer) in self.awaiting_streams.extract_if(.., is_due) {
            answer(Some(kept).filter(|kept| Some(kept.0) == term));
        }
    }

    fn tick(&mut self) -> Result<(), Stopped> {
        let announcement = self.announce();
        self.host.is_confirmed = announcement.is_upgraded;
        if let Some(retention) = self.host.retention(self.node.state().is_upgraded()) {
            self.node.log_mut().set_retention(retention);
        }
        let corrupt_files = std::mem::take(&mut self.host.repairer.maintenance.lock().corrupt_files);
        for file in corrupt_files {
            tracing::warn!("{file} of the replicated log is corrupt; rewriting it");
            self.node.log_mut().restore_file(file);
        }
        let missing_segments = std::mem::take(&mut self.host.repairer.maintenance.lock().missing_segments);
        missing_segments.into_iter().for_each(|number| self.node.log_mut().recreate_segment(number));
        self.node.tick(self.clock.now_ns())?;
        self.collect()?;
        self.agree_on_layout(announcement)?;
        self.collect()?;
        for node in self.host.peers.take_unreachable() {
            self.node.note_unreachable(node)?;
            self.collect()?;
        }
        self.host.peers.follow(&self.node.state().members, self.node.leader());
        self.publish(announcement.is_followed);
        Ok(())
    }

    /// Handles the result of a disk job, if one is available.
    fn finish_job(&mut self) -> Result<(), Stopped> {
        match self.disk.done.try_recv() {
            Ok((number, result)) => self.node.job_done(number, result)?,
            Err(TryRecvError::Empty) => return Ok(()),
            Err(TryRecvError::Disconnected) => {
                return Err(Stopped::Disk(io::Error::other("the log writer thread has panicked")));
            }
        }
        self.collect()?;
        Ok(())
    }

    fn serve(&mut self, request: Request) -> Result<(), Stopped> {
        match request {
            Request::Claim { ids, arrival, answer } => {
                let age = arrival.map(|arrival| arrival.age()).unwrap_or_default();
                answer(ids.iter().map(|id| self.node.claim(id, age)).collect());
            }
            Request::Release { term, ids } => ids.iter().for_each(|id| self.node.release(term, id)),
            Request::Logged { events, answer } => answer(self.node.logged(events)),
            Request::Propose { is_cancelled: Some(flag), answer, .. } if flag.load(Ordering::Relaxed) => {
                answer(Proposed::Refused(Refused::Busy));
            }
            Request::Propose { term, events, receipt, answer, .. } => {
                let proposed = self.node.propose_forwarded(self.clock.now_ns(), term, events, &receipt);
                return self.answer_later(proposed, answer);
            }
            Request::Change { change, answer } => {
                let proposed = self.node.propose_change(&change);
                return self.answer_later(proposed, answer);
            }
            Request::Keep { term, entries, answer } => {
                let proposed = self.node.propose_positions(term, &entries);
                return self.answer_later(proposed, answer);
            }
            Request::Kept { answer } => match self.node.positions() {
                Some((term, positions)) => {
                    let mut positions = positions.clone();
                    positions.remove(LAYOUT_KEY);
                    self.awaiting_streams.push((self.node.state().stream_ends(), (term, positions), answer));
                }
                None => answer(None),
            },
            Request::Archive { answer } => {
                let state = self.node.state();
                answer(self.node.log().archive(state.tip.index, state.members.clone()));
            }
            Request::Files { answer } => {
                let extents = self.node.log().extents(&self.node.state().tip);
                answer(extents.iter().map(|extent| (extent.number, extent.file.clone(), extent.end)).collect());
            }
            Request::HandOver => self.node.hand_over()?,
            Request::Operate { what, answer } => return self.operate(what, answer),
        }
        Ok(())
    }

    pub(super) fn answer_later(
        &mut self,
        proposed: Result<Place, Refused>,
        answer: Answer<Proposed>,
    ) -> Result<(), Stopped> {
        match proposed {
            Ok(place) => self.open.push_back((place, answer)),
            Err(Refused::Stopped(stopped)) => return Err(stopped),
            Err(refused) => answer(Proposed::Refused(refused)),
        }
        Ok(())
    }

    /// Acts on the output that the node has produced since the last call.
    fn collect(&mut self) -> Result<(), Stopped> {
        let output = self.node.take_output();
        let messages = output.messages.into_iter().filter_map(|message| self.notices.filter(message, Instant::now()));
        messages.for_each(|message| self.host.peers.send(message));
        if let Some(job) = output.job {
            self.disk.perform(job);
        }
        // A client that has its ack must find the event in a search, which waits for the committed events.
        let fed = self.node.feed_streams();
        for settled in output.settled {
            while let Some((place, answer)) = self.open.pop_front_if(|(place, _)| place.index <= settled.index) {
                answer(if place == settled { Proposed::Replicated(place) } else { Proposed::TermLost });
            }
        }
        if let Some(lost) = output.lost_term {
            while let Some((_, answer)) = self.open.pop_front_if(|(place, _)| place.term <= lost) {
                answer(Proposed::TermLost);
            }
        }
        fed
    }

    /// Publishes the node's status to other threads.
    fn publish(&self, is_followed: bool) {
        match (self.host.status.load().is_catching_up, self.node.log().is_catching_up()) {
            (false, true) => tracing::error!("{CATCHING_UP}"),
            (true, false) => tracing::info!("this node has caught up and can vote again"),
            _ => {}
        }
        let status = Status::of(&self.node, &self.host.peers, &self.host.transport);
        let status = Status { is_followed, awaits_layout: self.awaits_first_layout(), ..status };
        if self.host.status.swap(Arc::new(status)).layout.as_ref() != self.node.state().positions.get(LAYOUT_KEY) {
            tracing::info!("all cluster nodes have the same replicated streams, which apply from now on");
        }
    }
}
